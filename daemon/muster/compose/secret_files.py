"""Turns the secrets of a service into those of its member, which no other member can read."""

from __future__ import annotations

import os
import re
from typing import Final

from muster.compose.extension import extend
from muster.compose.mounts import Mount, shown_path
from muster.compose.project import Project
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


def place_secrets(service: Service, project: Project, report: Report) -> int:
    """Move them from the service's mounts to its `secret`. Returns their size in bytes."""
    fitting = [mount for mount in service.secrets if _fits(mount)]
    others = [mount for mount in service.mounts if mount not in fitting]
    targets = [mount.target for mount in others]
    targets += [file["path"] for file in service.table.get("inline-file", ())]
    targets += [path for path in service.secret_variables if not TARGET.fullmatch(path)]
    is_free = not any(is_in(target, FOLDER) for target in targets)
    if not is_free:
        fitting = []  # the secrets are one read-only mount, which takes no other one
    for mount in service.secrets:
        if mount in fitting:
            service.mounts.remove(mount)
            entry = (
                f"{os.path.basename(mount.target)}={shown_path(mount.source, project.directory)}"
            )
            service.table.setdefault("secret", []).append(entry)
        elif not os.path.exists(mount.source):
            report.refuse(f"{service.name}: secrets", f"{mount.source} does not exist")
        else:
            report.ask(f"`secrets`: {mount.target} {UNENCRYPTED}", service.name)
    size = sum(os.path.getsize(mount.source) for mount in fitting if os.path.exists(mount.source))
    for path, variable in service.secret_variables.items():
        if is_free and TARGET.fullmatch(path):
            extend(service.table, {"secret": {os.path.basename(path): {"environment": variable}}})
            report.note(f"`secrets`: each `muster apply` reads ${variable}", service.name)
            size += len(os.fsencode(project.variables.get(variable, "")))
        elif variable not in project.variables:
            report.refuse(f"{service.name}: secrets", f"{path}: the variable {variable} is not set")
        else:
            service.add_file(path, project.variables[variable])
            report.ask(f"`secrets`: {path} {UNENCRYPTED}", service.name)
    return size


def _fits(mount: Mount) -> bool:
    """A file is missing only if the cluster keeps its secret."""
    path = mount.source
    is_small = os.path.isfile(path) and os.path.getsize(path) < DECLARATION_BYTES_MAX
    return TARGET.fullmatch(mount.target) is not None and (is_small or not os.path.exists(path))
