"""The release of Debian or Ubuntu on which a package is built, and for which it is meant."""

from __future__ import annotations

import platform
import sys
from pathlib import Path
from typing import Final, NamedTuple

from building import BuildError
from muster.hosts.source import debian_version

PYTHON: Final = f"python{sys.version_info.major}.{sys.version_info.minor}"
SYSTEM_PYTHON: Final = Path("/usr/bin/python3")


class Distribution(NamedTuple):
    """For example, the suite "bookworm" with the label "deb12"."""

    suite: str
    label: str

    def package_version(self, version: str, *, revision: str) -> str:
        """The label has a number, because code names are in no order."""
        return f"{debian_version(version)}-{revision}+{self.label}"


def this_distribution() -> Distribution:
    fields = platform.freedesktop_os_release()
    name = "deb" if fields["ID"] == "debian" else fields["ID"]
    suite = fields.get("VERSION_CODENAME", fields["ID"])
    return Distribution(suite, name + fields.get("VERSION_ID", suite))  # testing has no number


def require_system_python(*, or_same_version: bool = False) -> None:
    """Errors: BuildError if another Python runs this than the one that will run the package."""
    running = Path(sys.executable).resolve()
    system = SYSTEM_PYTHON.resolve()
    if running == system or (or_same_version and system.name == PYTHON):
        return
    fix = f"make clean install PYTHON={SYSTEM_PYTHON}"
    raise BuildError(f"{running} is not this distribution's Python: {fix}")
