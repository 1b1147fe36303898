"""Variables choose the version, because a new image would double the time of each release."""

import os

RELEASE = int(os.environ["RELEASE"])
DEFECT = os.environ["DEFECT"]
