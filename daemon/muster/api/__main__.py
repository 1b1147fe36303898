"""`python -m muster.api` is `muster-api`."""

from __future__ import annotations

import sys

from muster.api.entry import main

if __name__ == "__main__":
    sys.exit(main())
