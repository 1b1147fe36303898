"""The worker starts the ingress by this name."""

import sys

from muster.ingress.controller import main

if __name__ == "__main__":
    sys.exit(main())
