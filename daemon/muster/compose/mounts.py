"""The short and the long syntax of a service's `volumes`. Errors: UsageError, for all functions."""

from __future__ import annotations

import os
import posixpath
from typing import Any, Final

import msgspec

from muster.compose import values
from muster_protocol.errors import UsageError
from muster_protocol.programs.rules.paths import is_in

NO_EFFECT: Final = ("rw", "cached", "delegated", "consistent", "rprivate")
"""The defaults, and options for macOS."""


class Mount(msgspec.Struct, frozen=True):
    """`kind`: volume, bind, tmpfs, or file for a secret or config. `source`: the name of a volume,
    "" for an anonymous one, or an absolute path. `options`: ro, z, Z, nocopy; those of a tmpfs."""

    kind: str
    source: str
    target: str
    options: tuple[str, ...] = ()
    is_of_host: bool = False
    """Its source was written as an absolute path."""
    written: str = ""
    """The source of a bind mount in a form that is the same on each machine: relative to the
    project's directory, or to ~."""
    must_exist: bool = False
    """It has `create_host_path: false`."""


class Granted(msgspec.Struct, frozen=True):
    """A secret or config of a service. Compose ignores the other keys for one with a `file`."""

    source: str
    mode: int = 0o444
    uid: str = "0"
    gid: str = "0"


class Paths(msgspec.Struct, frozen=True):
    """Where the relative paths of a file begin, and those with ~. `project`: the directory of
    the project, which differs from `directory` for an included file."""

    directory: str
    home: str
    project: str = "/"

    def absolute(self, value: Any) -> str:
        path = values.text(value)
        if "\0" in path:
            raise UsageError(f"{path!r} is no path")
        if path.startswith("~"):
            if not self.home:
                raise UsageError(f"{path}: HOME is not set")
            path = f"{self.home}/{path[1:]}"
        return os.path.normpath(os.path.join(self.directory, path))

    def written(self, path: str) -> str:
        """A source in a form that does not depend on where the project is."""
        if path.startswith("~"):
            return f"~/{os.path.normpath(f'./{path[1:]}')}"
        if path.startswith("/"):
            return os.path.relpath(path, self.project)
        return os.path.normpath(f"{os.path.relpath(self.directory, self.project)}/{path}")


def shown_path(path: str, directory: str) -> str:
    """Relative to the project's directory, where the declaration is saved."""
    return f"./{os.path.relpath(path, directory)}" if is_in(path, directory) else path


def mount(value: Any, paths: Paths) -> Mount:
    """One entry of `volumes`."""
    kind, source, target, options = _short(value) if isinstance(value, str) else _long(value)
    if not target.startswith("/"):
        raise UsageError(f"{target!r} is no absolute path in the container")
    if kind == "bind" and not source:
        raise UsageError(f"{target}: a bind mount needs a source")
    bind = {} if isinstance(value, str) else values.mapping(value.get("bind"))
    return Mount(
        kind,
        paths.absolute(source) if kind == "bind" else source,
        posixpath.normpath(target),
        tuple(option for option in options if option not in NO_EFFECT),
        is_of_host=source.startswith("/"),
        written=paths.written(source) if kind == "bind" else "",
        must_exist=not values.flag(bind.get("create_host_path") or "true"),
    )


def _short(value: str) -> tuple[str, str, str, list[str]]:
    if ":" not in value:
        return "volume", "", value, []
    source, target, *rest = value.split(":")
    if len(rest) > 1 or not source:
        raise UsageError(f"{value!r} is no mount such as ./data:/data:ro")
    if len(source) == 1 and source.isalpha():
        raise UsageError(f"{value}: Compose reads {source}: as a drive of Windows")
    options = rest[0].split(",") if rest else []
    for option in options:
        if option not in (*NO_EFFECT, "ro", "z", "Z", "nocopy"):
            raise UsageError(f"{value}: the option {option!r} is not supported")
    if {"ro", "rw"} <= set(options):
        raise UsageError(f"{value}: it is both ro and rw")
    return "bind" if source[0] in "./~" else "volume", source, target, options


def _long(value: Any) -> tuple[str, str, str, list[str]]:
    kinds = ("volume", "bind", "tmpfs")
    given = values.fields(value, ("type", "source", "target", "read_only", "consistency", *kinds))
    if given.get("type") not in kinds:
        raise UsageError("type: expected volume, bind or tmpfs")
    options = ["ro"] if values.flag(given.get("read_only", "no")) else []
    bind = values.fields(given.get("bind"), ("create_host_path", "selinux"))
    options += values.texts(bind.get("selinux"))
    if values.flag(values.fields(given.get("volume"), ("nocopy",)).get("nocopy", "no")):
        options.append("nocopy")
    tmpfs = values.fields(given.get("tmpfs"), ("size", "mode"))
    if "size" in tmpfs:
        options.append(f"size={values.size(tmpfs['size'])}")
    if "mode" in tmpfs:
        options.append(f"mode={values.integer(tmpfs['mode']):o}")
    source, target = (values.text(given.get(key, "")) for key in ("source", "target"))
    return given["type"], source, target, options
