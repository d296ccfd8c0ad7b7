"""The fix for an installation overwritten by redlock-py. Has no imports, so that it loads in that broken state."""

REINSTALL = (
    "run `pip uninstall redlock-py redlock redlock-rs` (with uv, `uv pip uninstall`), then reinstall redlock-rs. "
    'If another package requires redlock-py, see "Packages that require redlock-py" in the migration guide'
)
