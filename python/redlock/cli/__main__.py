"""Entry point for ``python -m redlock.cli``, which redlock-py also supports."""

from redlock.cli import main

if __name__ == "__main__":
    main()
