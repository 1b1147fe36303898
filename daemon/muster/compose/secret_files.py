"""Turns the secrets of a service into those of its member, which no other member can read."""

from __future__ import annotations

import os
import re
from typing import Final

from muster.compose.mounts import Mount, shown_path
from muster.compose.report import Report
from muster.compose.services import Service
from muster_protocol.programs.declare import DECLARATION_BYTES_MAX
from muster_protocol.programs.rules.paths import is_in

FOLDER: Final = "/run/secrets"
TARGET: Final = re.compile(FOLDER + r"/[A-Za-z0-9][A-Za-z0-9._-]{0,62}")

UNENCRYPTED: Final = (
    "is NOT secret: the cluster stores it unencrypted, and `--json` may show it. A `secret` is a "
    f"small file at {FOLDER}/NAME, in a member that mounts nothing else there"
)


def place_secrets(service: Service, directory: str, report: Report) -> int:
    """Move them from the service's mounts to its `secret`. Returns their size in bytes."""
    fitting = [mount for mount in service.secrets if _fits(mount)]
    others = [mount for mount in service.mounts if mount not in fitting]
    if any(is_in(mount.target, FOLDER) for mount in others):
        fitting = []  # the secrets are one read-only mount, which takes no other one
    for mount in service.secrets:
        if mount in fitting:
            service.mounts.remove(mount)
            entry = f"{os.path.basename(mount.target)}={shown_path(mount.source, directory)}"
            service.table.setdefault("secret", []).append(entry)
        elif not os.path.exists(mount.source):
            report.refuse(f"{service.name}: secrets", f"{mount.source} does not exist")
        else:
            report.ask(f"`secrets`: {mount.target} {UNENCRYPTED}", service.name)
    return sum(os.path.getsize(mount.source) for mount in fitting if os.path.exists(mount.source))


def _fits(mount: Mount) -> bool:
    """A file is missing only if the cluster keeps its secret."""
    path = mount.source
    is_small = os.path.isfile(path) and os.path.getsize(path) < DECLARATION_BYTES_MAX
    return TARGET.fullmatch(mount.target) is not None and (is_small or not os.path.exists(path))
