"""The advice for an installation that redlock-py has overwritten. This must work there, so it imports nothing."""

REINSTALL = (
    "run `pip uninstall redlock-py redlock redlock-rs`, then reinstall redlock-rs. "
    'If another package requires redlock-py, see "Packages that require redlock-py" in the migration guide'
)
