"""Decides where each mount of a project goes.

a named or anonymous volume          a folder of the data directory (`folders`)
a file, or a read-only directory     a `file` of the declaration, as long as that has capacity.
                                     A tmpfs below a directory's files hides those of the image
an absolute path outside the project stays if it is read-only, and is refused otherwise
any other path                       a folder of the data directory
"""

from __future__ import annotations

import math
import os
import re
import shlex
import stat
from typing import Any, Final

from muster.compose import values
from muster.compose.folders import Deployed, Folders
from muster.compose.mounts import Mount, shown_path
from muster.compose.project import Project
from muster.compose.report import Report
from muster.compose.services import Service
from muster_protocol.errors import UsageError
from muster_protocol.programs.declare import DECLARATION_BYTES_MAX
from muster_protocol.programs.rules.containers import BELOW_FILES, STARTS_EMPTY
from muster_protocol.programs.rules.paths import VOLUME_NAME, is_in, overlap

ENGINE_SOCKET: Final = re.compile(r".*/(docker|podman|containerd)\.sock")
DATABASE: Final = re.compile(
    r".*/(postgres(ql)?|postgis|mysql|mariadb|mongo(db)?|clickhouse-server|influxdb)([:@].*)?"
)
FILE_COST: Final = 64
"""The bytes that a file adds to a declaration, besides its path and its content."""


class Storage:
    """`commands`: those that bring the existing data into the directory `data`. `is_used`: a member
    mounts something of it. `to_copy`: the paths in it that lack files which the project has, each
    with its service, its source, and whether it could travel if it were read-only."""

    def __init__(self, project: Project, data: str, report: Report, deployed: Deployed) -> None:
        self.data = data
        self.commands: dict[str, None] = {}
        self.is_used = False
        self.to_copy: dict[str, tuple[str, str, bool]] = {}
        self._project = project
        self._report = report
        self._too_large: set[str] = set()
        """The sources that only their size keeps out of the declaration."""
        self._file_bytes_left = 0
        self._folders = Folders(project, deployed)

    def place(self, services: list[Service], *, file_bytes_max: int) -> None:
        """Add `volume`, `file` and `tmpfs` to the tables of the services."""
        files = self._travelling(services, file_bytes_max)
        mounts = [(service.name, mount) for service in services for mount in service.mounts]
        self._report.spend(16 * len(mounts) ** 2)
        self._folders.choose(
            [
                (name, x)
                for name, x in mounts
                if x.source and not (self._stays(x) or x.source in files)
            ]
        )
        for service in services:
            for mount in service.mounts:
                with self._report.at(f"{service.name}: volumes"):
                    key, entry = self._entry(service.name, mount, files)
                    service.table.setdefault(key, []).append(entry)
                    if key == "file" and os.path.isdir(mount.source):
                        below = f"{mount.target}:{BELOW_FILES}"
                        service.table.setdefault("tmpfs", []).append(below)
            if "tmpfs" in service.table:
                service.table["tmpfs"] = list(map(_starting_empty, service.table["tmpfs"]))
            self._warn_of_old_code(service)
            has_data = any("ro" not in mount.options for mount in service.mounts)
            if DATABASE.fullmatch(service.table["image"]) and not has_data:
                reason = "this database has no volume, so each restart loses its data: add one"
                self._report.ask(reason, service.name)

    def _warn_of_old_code(self, service: Service) -> None:
        """A file for development protects /app/node_modules with an anonymous volume. Under
        Compose, `down` renews that."""
        for mount in service.mounts if service.build else ():
            if mount.kind == "volume" and not mount.source:
                what = f"{mount.target} keeps the files of its first image, and hides newer ones"
                self._report.ask(f"`volumes`: {what}: if it holds code, drop it", service.name)

    def _stays(self, mount: Mount) -> bool:
        is_elsewhere = not is_in(mount.source, self._project.directory)
        return mount.kind == "bind" and mount.is_of_host and is_elsewhere

    def _travelling(self, services: list[Service], bytes_max: int) -> set[str]:
        """The sources that become files of the declaration, the smallest first."""
        mounts = [
            (mount, service)
            for service in services
            for mount in service.mounts
            if mount.kind in ("bind", "file") and not self._stays(mount)
        ]
        written = [
            mount.source
            for mount, _ in mounts
            if "ro" not in mount.options and not os.path.isfile(mount.source)
        ]
        costs: dict[str, float] = {}
        for mount, service in mounts:
            self._report.spend(16 * len(mounts))
            # Two files could then get one path.
            has_inner = sum(is_in(each.target, mount.target) for each in service.mounts) > 1
            is_shared = any(overlap(mount.source, each) for each in written)
            cost = math.inf if is_shared or has_inner else _cost(mount, bytes_max)
            costs[mount.source] = costs.get(mount.source, 0) + cost
        chosen = set()
        left: float = bytes_max
        for source in sorted(costs, key=costs.__getitem__):
            if (left := left - costs[source]) >= 0:
                chosen.add(source)
            elif costs[source] < math.inf:
                self._too_large.add(source)
        self._file_bytes_left = bytes_max - int(sum(costs[source] for source in sorted(chosen)))
        return chosen

    def _entry(self, service: str, mount: Mount, files: set[str]) -> tuple[str, str]:
        """A key of the member, and one more entry of it. Errors: UsageError."""
        options = ",".join(option for option in mount.options if option != "nocopy")
        inside = f"{mount.target}:{options}" if options else mount.target
        if mount.kind == "tmpfs":
            return "tmpfs", inside
        if ":" in mount.source + mount.target:
            raise UsageError(f"{mount.target}: Podman cannot mount a path with a colon")
        if mount.kind == "volume":
            return "volume", f"{self._volume(service, mount)}:{inside}"
        if ENGINE_SOCKET.fullmatch(mount.source):
            reason = "no Docker is there, and containers that are started through it would not move"
            raise UsageError(f"{mount.source}: {reason}")
        if self._stays(mount):
            if "ro" not in mount.options:
                how = "use a named volume or a relative path, or add :ro"
                raise UsageError(f"{mount.source} is writable, but would not move: {how}")
            self._report.note(f"`volumes`: {mount.source} is that of each host", service)
            return "volume", f"{mount.source}:{inside}"
        if mount.source in files:
            return "file", f"{self._file(service, mount)}:{mount.target}"
        return "volume", f"{self._path(service, mount)}:{inside}"

    def _volume(self, service: str, mount: Mount) -> str:
        self.is_used = True
        if mount.source:
            name = shlex.quote(self._docker_name(mount.source))
            folder = self._folder(service, mount)
            if not VOLUME_NAME.fullmatch(folder):
                raise UsageError(
                    f"{folder!r} is no name of a volume: use letters, digits, and . _ -"
                )
            source = f"\"$(docker volume inspect -f '{{{{.Mountpoint}}}}' {name})\""
        else:
            folder = self._folders.new(re.sub(r"[^A-Za-z0-9_.-]", "-", service + mount.target))
            self._report.note(f"`volumes`: the anonymous {mount.target} is now {folder}", service)
            condition = f'{{{{if eq .Destination "{mount.target}"}}}}'
            template = shlex.quote(
                f"{{{{range .Mounts}}}}{condition}{{{{.Source}}}}{{{{end}}}}{{{{end}}}}"
            )
            container = f"$({self.compose} ps -aq {shlex.quote(service)})"
            source = f'"$(docker inspect -f {template} {container})"'
        path = f"{self.data}/{folder}"
        self.commands[f"cp -aT {source} {shlex.quote(path)}"] = None
        return path if "nocopy" in mount.options else folder

    def _folder(self, service: str, mount: Mount) -> str:
        folder = self._folders.of(mount)
        if folder != self._folders.usual(mount):
            what = mount.written or mount.source
            self._report.ask(f"`volumes`: {what} has its files in {self.data}/{folder}", service)
        return folder

    @property
    def compose(self) -> str:
        """The command that finds the project's containers from any directory."""
        return f"docker compose -p {shlex.quote(self._project.name)}"

    def _docker_name(self, volume: str) -> str:
        """Errors: UsageError if it is no plain local volume."""
        entry: dict[str, Any] | None = self._project.model["volumes"].get(volume)
        if entry is None:
            raise UsageError(f"{volume} is not among the top-level volumes")
        given = values.fields(entry, ("name", "labels", "driver", "driver_opts", "external"))
        if values.is_set(given.get("external")):
            raise UsageError(f"{volume} is external, and would not move: make it a plain volume")
        if given.get("driver", "local") != "local" or given.get("driver_opts"):
            raise UsageError(f"{volume} has a driver or its options: make it a plain volume")
        return values.text(given.get("name") or f"{self._project.name}_{volume}")

    def _file(self, service: str, mount: Mount) -> str:
        source = shown_path(mount.source, self._project.directory)
        if "ro" not in mount.options:
            how = "if the service writes it, move it into a directory, and mount that instead"
            self._report.ask(f"`volumes`: {source} is read-only now: {how}", service)
        if os.path.isdir(mount.source):
            self._report.note(f"`volumes`: {source} has only the files of the last apply", service)
        return source

    def _path(self, service: str, mount: Mount) -> str:
        """Errors: UsageError if it cannot be copied."""
        source = mount.source
        directory = self._project.directory
        if is_in(directory, source) and source != directory:
            raise UsageError(f"{source} holds the whole project: mount a directory of its own")
        if is_in(self.data, source):
            how = "name another one with --data of an import, or `data` under x-muster"
            raise UsageError(f"{source} holds the data directory: {how}")
        self.is_used = True
        folder = self._folder(service, mount)
        path = os.path.normpath(f"{self.data}/{folder}")
        shown = shown_path(source, directory)
        if self._folders.is_deployed(folder):
            if os.path.exists(source) and _has_content(source):
                what = f"the hosts keep their own files in {path}, and get none from here"
                self._report.ask(f"`volumes`: {shown}: {what}", service)
            return path
        if not os.path.exists(source):
            if mount.must_exist:
                raise UsageError(f"{shown} does not exist, and `create_host_path` is false")
            what = f"counts as an empty directory: if the old host has it, copy it to {path}"
            self._report.ask(f"`volumes`: {shown} is not here, and {what}", service)
            self.commands[f"mkdir -p {shlex.quote(path)}"] = None
            return path
        if _has_content(source):
            left = self._file_bytes_left
            fits = source != directory and _cost(mount, left) <= left
            self.to_copy[path] = service, shown, fits and "ro" not in mount.options
        what = "is now in the data directory: copy it there, also for a new installation"
        if source in self._too_large:
            what = (
                f"is too large for the declaration's {DECLARATION_BYTES_MAX >> 10} KiB, and {what}"
            )
        self._report.ask(f"`volumes`: {shown} {what}", service)
        parent, real, target = map(
            shlex.quote, (os.path.dirname(path), os.path.realpath(source), path)
        )
        self.commands[f"mkdir -p {parent} && cp -aT {real} {target}"] = None
        return path


def _starting_empty(tmpfs: str) -> str:
    """As under Docker, unless it has an option of Podman for that."""
    options = tmpfs.partition(":")[2]
    if not {STARTS_EMPTY, "tmpcopyup"}.isdisjoint(options.split(",")):
        return tmpfs
    return f"{tmpfs}{',' if options else ':'}{STARTS_EMPTY}"


def _has_content(path: str) -> bool:
    """Git keeps an empty directory only with a placeholder in it."""
    try:
        return not set(os.listdir(path)) <= {".gitkeep", ".gitignore", ".keep"}
    except OSError:  # it is a file, or belongs to a container's user
        return True


def _cost(mount: Mount, bytes_max: int) -> float:
    """The bytes that a file or directory adds to a declaration. The count ends above `bytes_max`.
    Infinite if it has more than readable files: `file` keeps no links and no empty directories."""
    cost = 0
    paths = [mount.source]
    while paths and cost <= bytes_max:
        path = paths.pop()
        try:
            status = os.stat(path, follow_symlinks=path == mount.source)
            names = os.listdir(path) if stat.S_ISDIR(status.st_mode) else []
        except OSError:
            return math.inf
        is_file = stat.S_ISREG(status.st_mode) and os.access(path, os.R_OK)
        if not (names or is_file) or not path.isprintable():
            return math.inf
        cost += FILE_COST + len((mount.target + path.removeprefix(mount.source)).encode())
        cost += status.st_size if is_file else 0
        paths += [os.path.join(path, name) for name in names]
    return cost
