"""Chooses the folder of the data directory for each named volume and each bind mount.

    a named volume                   its name in Docker, without the prefix PROJECT_
    a path in the project            project/PATH
    ../PATH, ../../PATH, ~/PATH      _parent/PATH, _parent-2/PATH, _home/PATH

No rule depends on the deploying machine. A mount within another one still shows the same files.

Release 0.6.0 named a folder after the volume's key, or `host/` and the whole path on the deploying
machine. Data stay where they are, so a mount keeps such a folder if a deployed version has it.
"""

from __future__ import annotations

import enum
import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import msgspec

from muster.compose.mounts import Mount
from muster.compose.project import Project
from muster_protocol.programs.folders import MountPoint
from muster_protocol.programs.rules.paths import is_in

OUTSIDE: Final = re.compile(r"((?:(?:\.\.|~)(?:/|$))*)(.*)", re.DOTALL)
"""Splits `Mount.written` into the way out of the project, and the rest."""

Mounts = Sequence[tuple[str, Mount]]
"""Each with its service."""


class Match(enum.Enum):
    """Why a deployed folder may be that of a mount."""

    USUAL = "a first deployment would choose it"
    FORMER = "release 0.6.0 would choose it on this machine"
    OTHER_MACHINE = "it would in another checkout"
    OTHER_PROJECT = "it would in a checkout that contains the path, as ~/shop does ~/shop/data"


class Deployed(msgspec.Struct, frozen=True):
    """`versions`: the folders of each version of a group, the present one first. `is_removed`: only
    its data are left. Without any versions, release 0.6.0 has then chosen their folders.
    `is_old`: the cluster cannot take the keys of `member_rules`."""

    versions: Sequence[Mapping[MountPoint, str]] = ()
    is_removed: bool = False
    is_old: bool = False


class Folders:
    """The folders of one project."""

    def __init__(self, project: Project, deployed: Deployed) -> None:
        self._project = project
        self._versions = deployed.versions
        self._is_removed = deployed.is_removed
        self._taken = set(project.model["volumes"])
        self._of_project = self.new("project")
        self._of_host = self.new("host")
        self._chosen: dict[tuple[str, str], str] = {}
        """By the kind and the source of a mount."""

    def new(self, name: str) -> str:
        """A folder that no volume has."""
        while name in self._taken:
            name += "_"
        self._taken.add(name)
        return name

    def choose(self, mounts: Mounts) -> None:
        """The best evidence for a folder counts first."""
        outer_first = sorted(mounts, key=lambda each: (len(each[1].source), each[1].source))
        longest_first = sorted(outer_first, key=lambda each: -len(_parts(each[1])[1]))

        def apply(rule: Callable[[str, Mount], str], order: Mounts = outer_first) -> None:
            for service, mount in order:
                if _key(mount) not in self._chosen and (folder := rule(service, mount)):
                    self._chosen[_key(mount)] = folder
                    self._taken.add(folder)

        for version in self._versions:
            apply(partial(self._mounted_there, version))
            apply(partial(self._mounted_elsewhere, version, Match.USUAL))
            apply(partial(self._mounted_elsewhere, version, Match.FORMER))
            apply(self._shared)
            apply(partial(self._mounted_elsewhere, version, Match.OTHER_MACHINE), longest_first)
        if self._is_removed and not self._versions:
            apply(lambda _, mount: self._former(mount))
        apply(lambda service, mount: self._shared(service, mount) or self._fresh(mount))

    def of(self, mount: Mount) -> str:
        """After `choose`."""
        return self._chosen[_key(mount)]

    def is_deployed(self, folder: str) -> bool:
        """Whether a version of the present group has mounted it."""
        return not self._is_removed and any(
            folder in version.values() for version in self._versions
        )

    def usual(self, mount: Mount) -> str:
        """The folder that a first deployment would get, apart from collisions."""
        if mount.kind == "volume":
            name = self._project.model["volumes"].get(mount.source, {}).get("name") or ""
            rest = str(name).removeprefix(f"{self._project.name}_")
            return (rest if rest[:1].isalnum() else str(name)) or mount.source
        way, rest = _parts(mount)
        up = way.count("..")
        top = "_home" if "~" in way else "_parent" if up else self._of_project
        top += f"-{up}" if up > ("~" not in way) else ""
        return os.path.normpath(f"{top}/{rest}")

    def _mounted_there(self, version: Mapping[MountPoint, str], service: str, mount: Mount) -> str:
        folder = version.get(MountPoint(service, mount.target), "")
        return folder if folder and self._match(mount, folder) else ""

    def _mounted_elsewhere(
        self, version: Mapping[MountPoint, str], match: Match, _service: str, mount: Mount
    ) -> str:
        """Its service or its path in the container has changed."""
        free = set(version.values()) - set(self._chosen.values())
        found = [each for each in sorted(free) if self._match(mount, each) is match]
        return found[0] if len(found) == 1 else ""

    def _match(self, mount: Mount, folder: str) -> Match | None:
        if folder.rstrip("_") == self.usual(mount).rstrip("_"):
            return Match.USUAL
        if folder == self._former(mount):
            return Match.FORMER
        way, rest = _parts(mount)
        top, _, below = folder.partition("/")
        if way and top.rstrip("_") == "host" and f"/{below}".endswith(f"/{rest}"):
            return Match.OTHER_MACHINE
        if way and top.rstrip("_") == "project" and rest.endswith(f"/{below}"):
            return Match.OTHER_PROJECT
        return None

    def _former(self, mount: Mount) -> str:
        directory = self._project.directory
        if mount.kind == "volume":
            return mount.source
        if not is_in(mount.source, directory):
            return self._of_host + mount.source
        return os.path.normpath(f"{self._of_project}/{os.path.relpath(mount.source, directory)}")

    def _shared(self, _service: str, mount: Mount) -> str:
        """The folder that follows from that of the same volume, or of a path above or below."""
        for (kind, source), folder in self._chosen.items():
            if kind == mount.kind == "volume":
                if self._docker_name(source) == self._docker_name(mount.source):
                    return folder
            elif "volume" not in (kind, mount.kind):
                if is_in(mount.source, source):
                    return folder + mount.source.removeprefix(source)
                inner = source.removeprefix(mount.source)
                if is_in(source, mount.source) and folder.endswith(inner):
                    return folder.removesuffix(inner)
        return ""

    def _fresh(self, mount: Mount) -> str:
        folder = self.usual(mount)
        if mount.kind != "volume":
            return folder
        # It may have the name of a key, unless that volume needs the folder.
        keys = self._project.model["volumes"]
        is_free = folder in keys and (folder == mount.source or keys[folder].get("name"))
        is_free = is_free or self._docker_name(folder) == self._docker_name(mount.source)
        is_free = is_free and folder not in (*self._chosen.values(), self._of_project)
        return folder if is_free else self.new(folder)

    def _docker_name(self, key: str) -> str:
        name = self._project.model["volumes"].get(key, {}).get("name")
        return str(name or f"{self._project.name}_{key}")


def _key(mount: Mount) -> tuple[str, str]:
    return "volume" if mount.kind == "volume" else "bind", mount.source


def _parts(mount: Mount) -> tuple[str, str]:
    found = OUTSIDE.fullmatch(mount.written)
    assert found is not None
    return found[1], found[2]
