"""Entry point for ``python -m redlock.demo``."""

import sys

from redlock.demo import main

if __name__ == "__main__":
    sys.exit(main())
