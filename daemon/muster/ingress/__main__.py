"""The worker starts the ingress by this name."""

import sys

from muster.ingress.main import main

if __name__ == "__main__":
    sys.exit(main())
