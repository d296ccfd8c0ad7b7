"""Entry point for ``python -m redlock``, which runs the CLI."""

from redlock.cli import main

if __name__ == "__main__":
    main()
