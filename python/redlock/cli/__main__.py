"""``python -m redlock.cli``, as in redlock-py."""

from redlock.cli import main

if __name__ == "__main__":
    main()
