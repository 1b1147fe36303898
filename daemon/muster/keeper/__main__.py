"""Runs `muster-keeper` as `python -m muster.keeper`."""

import sys

from muster.keeper.main import main

if __name__ == "__main__":
    sys.exit(main())
