"""What the command ``redlock`` does: one module per group of subcommands, imported when one of them is called."""

REINSTALL = (
    "run `pip uninstall redlock-py redlock redlock-rs`, and install redlock-rs again. "
    'If another package requires redlock-py, see "Packages that require redlock-py" in the guide to migrating'
)
