"""Loads a Compose project: its files with their variables and includes, merged into one model.

Each file is interpolated and normalized by itself, because its paths and variables are its own.
Normalizing turns the lists that Compose merges by a key into mappings.
"""

from __future__ import annotations

import os
import posixpath
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

import msgspec

from muster.compose import builds, values
from muster.compose.extension import EXTENSION
from muster.compose.mounts import Granted, Paths, mount
from muster.compose.report import Report
from muster.compose.variables import interpolated, read_env_file
from muster.compose.yaml_files import Tagged, documents
from muster_protocol.errors import UsageError

SECTIONS: Final = ("services", "volumes", "networks", "secrets", "configs")
USUAL_FILES: Final = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")
OVERRIDE_FILES: Final = (
    *("compose.override.yml", "compose.override.yaml"),
    *("docker-compose.override.yml", "docker-compose.override.yaml"),
)
INCLUDE_DEPTH_MAX: Final = 20

Keys = tuple[str, ...]


class Project(msgspec.Struct, frozen=True):
    """`model`: for each of `SECTIONS`, its entries by name. `files`: those that were not
    included. `extension`: the top-level `x-muster`."""

    name: str
    directory: str
    files: list[str]
    variables: Mapping[str, str]
    model: dict[str, dict[str, dict[str, Any]]]
    extension: dict[str, Any] = {}
    keeps_secrets: bool = False
    """The cluster has its secrets, and their files may be missing here."""
    is_named: bool = True
    """False if it is named after its directory."""


def load(
    files: Sequence[str], env_files: Sequence[str], environ: Mapping[str, str], report: Report
) -> Project:
    """Errors: UsageError if a file cannot be read; TooLarge. Wrong keys go to the report."""
    directory = os.path.dirname(os.path.abspath(files[0]))
    variables = _variables(directory, env_files, environ, report)
    if "COMPOSE_FILE" in variables:
        report.note("COMPOSE_FILE is ignored: name its files on the command line")
    files = _with_override(files, report)
    read = [(file, document) for file in files for document in documents(file, report)]
    given = _given_name([document for _, document in read], variables, report)
    name = re.sub(r"[^a-z0-9_-]", "", (given or os.path.basename(directory)).lower()).lstrip("_-")
    variables["COMPOSE_PROJECT_NAME"] = name
    loader = _Loader(Paths(directory, environ.get("HOME", ""), directory), variables, report, ())
    model = loader.model(read)
    extension = model.pop(EXTENSION)
    return Project(name, directory, files, variables, model, extension, is_named=bool(given))


def _variables(
    directory: str, env_files: Sequence[str], outer: Mapping[str, str], report: Report
) -> dict[str, str]:
    """Those of these files, or else of `.env`. The outer ones win."""
    usual = os.path.join(directory, ".env")
    found: dict[str, str] = {}
    for file in env_files or ([usual] if os.path.isfile(usual) else []):
        read_env_file(file, found, outer, report)
    for name, value in found.items():
        if outer.get(name, value) != value:
            report.note("the value of the shell or the including project wins", f"${name}")
    return {**found, **outer}


def _with_override(files: Sequence[str], report: Report) -> list[str]:
    """`docker compose up` without -f also reads an override file."""
    beside = (os.path.join(os.path.dirname(files[0]), name) for name in OVERRIDE_FILES)
    override = next(filter(os.path.exists, beside), "")
    if not override or os.path.abspath(override) in map(os.path.abspath, files):
        return list(files)
    if len(files) > 1 or os.path.basename(files[0]) not in USUAL_FILES:
        report.note(f"{override} is not read, as with `docker compose -f`: name it to merge it")
        return list(files)
    report.ask(f"{override} is merged, as by `docker compose up` without -f")
    return [*files, override]


def _given_name(read: list[Any], variables: Mapping[str, str], report: Report) -> str:
    name = ""
    for document in read:
        with report.at("name"):
            if isinstance(document, dict) and document.get("name"):
                name = interpolated(values.text(document["name"]), variables, report) or name
    return variables.get("COMPOSE_PROJECT_NAME") or name


class _Loader:
    """Loads the files of one project. `including`: the files that have led to them."""

    def __init__(
        self, paths: Paths, variables: Mapping[str, str], report: Report, including: Keys
    ) -> None:
        self._paths = paths
        self._variables = variables
        self._report = report
        self._including = including

    def model(self, read: list[tuple[str, Any]]) -> dict[str, Any]:
        """Errors: UsageError; TooLarge."""
        model: dict[str, Any] = {}
        for file, document in read:
            if not isinstance(document, dict | None):
                raise UsageError(f"{file}: expected a mapping with `services`")
            dropped: list[Keys] = []
            own = self._interpolated(document or {}, (), dropped)
            with self._report.at(f"{file}: include"):
                for entry in values.sequence(own.get("include")):
                    model = _merged(model, self._included(entry, file))
            for keys in dropped:
                _drop(model, keys)
            model = _merged(model, self._normalized(own, file))
        return {section: model.get(section, {}) for section in (*SECTIONS, EXTENSION)}

    def _interpolated(self, value: Any, keys: Keys, dropped: list[Keys]) -> Any:
        """A copy without tags. `dropped` gets the places at which they were."""
        where = ": ".join(keys[1:3] if keys[:1] == ("services",) and keys[1:] else keys[:2])
        if isinstance(value, list):
            return [self._interpolated(each, keys, dropped) for each in value]
        if isinstance(value, dict):
            copy = {}
            for key, each in value.items():
                if isinstance(each, Tagged):
                    dropped.append((*keys, key))
                    if each.tag == "!reset":
                        continue
                    each = each.value
                copy[key] = self._interpolated(each, (*keys, key), dropped)
            return copy
        if isinstance(value, Tagged):
            self._report.refuse(where, f"{value.tag} is for the value of a key, not for an item")
            return ""
        try:
            return value and interpolated(value, self._variables, self._report)
        except UsageError as error:
            self._report.refuse(where, str(error))
            return None

    def _included(self, entry: Any, by: str) -> dict[str, Any]:
        entry = {"path": entry} if isinstance(entry, str) else entry
        given = values.fields(entry, ("path", "project_directory", "env_file"))
        files, env_files = (
            [self._paths.absolute(each) for each in values.texts(given.get(key))]
            for key in ("path", "env_file")
        )
        if not files:
            raise UsageError("an entry has no path")
        including = (*self._including, os.path.realpath(by))
        for file in files:
            if os.path.realpath(file) in including:
                raise UsageError(f"{file} includes itself")
        if len(including) > INCLUDE_DEPTH_MAX:
            raise UsageError(f"includes are nested more than {INCLUDE_DEPTH_MAX} deep")
        directory = self._paths.absolute(given.get("project_directory", os.path.dirname(files[0])))
        variables = _variables(directory, env_files, self._variables, self._report)
        paths = msgspec.structs.replace(self._paths, directory=directory)
        loader = _Loader(paths, variables, self._report, including)
        return loader.model(
            [(file, document) for file in files for document in documents(file, self._report)]
        )

    def _normalized(self, document: dict[str, Any], file: str) -> dict[str, Any]:
        known = (*SECTIONS, "version", "name", "include")
        model: dict[str, Any] = {section: {} for section in SECTIONS}
        for key, entries in document.items():
            with self._report.at(f"{file}: {key}"):
                if key not in known and not key.startswith("x-"):
                    raise UsageError(values.unsupported(key, known))
                if key == EXTENSION:
                    model[key] = values.mapping(entries)
                for name, entry in values.mapping(entries if key in SECTIONS else None).items():
                    with self._report.at(f"{key}: {name}"):
                        model[key][name] = self._entry(key, name, values.mapping(entry))
        return model

    def _entry(self, section: str, name: str, entry: dict[str, Any]) -> dict[str, Any]:
        if section != "services":
            return entry | (
                {"file": self._paths.absolute(entry["file"])} if "file" in entry else {}
            )
        service = {}
        for key, value in entry.items():
            with self._report.at(f"{name}: {key}"):
                if key == "environment":
                    service[key] = _environment(value, self._variables)
                    continue
                normalize = NORMAL_FORMS.get(key)
                service[key] = normalize(value, self._paths) if normalize else value
        return service


def _environment(value: Any, variables: Mapping[str, str]) -> dict[str, Any]:
    """Only in a list does a name without a value see the `.env` of an included project."""
    if isinstance(value, dict):
        return value
    pairs = (values.text(each).partition("=") for each in values.sequence(value))
    return {name: text if has_value else variables.get(name) for name, has_value, text in pairs}


def _env_files(value: Any, paths: Paths) -> list[dict[str, Any]]:
    entries = [
        values.fields(
            {"path": each} if isinstance(each, str) else each, ("path", "required", "format")
        )
        for each in ([value] if isinstance(value, str) else values.sequence(value))
    ]
    return [entry | {"path": paths.absolute(entry.get("path"))} for entry in entries]


def _dependencies(value: Any, _paths: Paths) -> dict[str, Any]:
    if isinstance(value, dict):
        return value
    started = {"condition": "service_started", "required": "true"}
    return {name: dict(started) for name in values.texts(value)}


def _networks(value: Any, _paths: Paths) -> dict[str, Any]:
    return value if isinstance(value, dict) else dict.fromkeys(values.texts(value))


def _volumes(value: Any, paths: Paths) -> dict[str, Any]:
    return {each.target: each for each in (mount(each, paths) for each in values.sequence(value))}


def _granted(value: Any, directory: str) -> dict[str, Granted]:
    """The secrets or configs of a service, by their paths in the container."""
    granted = {}
    for each in values.sequence(value):
        entry = {"source": each} if isinstance(each, str) else each
        given = values.fields(entry, ("source", "target", "uid", "gid", "mode"))
        source = values.text(given.get("source"))
        path = posixpath.join(directory, values.text(given.get("target", source)))
        owner = (str(given.get(key) or 0) for key in ("uid", "gid"))
        granted[path] = Granted(source, values.mode(given.get("mode", "0444")), *owner)
    return granted


NORMAL_FORMS: Final[Mapping[str, Callable[[Any, Paths], Any]]] = {
    "build": builds.normalized,
    "env_file": _env_files,
    "depends_on": _dependencies,
    "networks": _networks,
    "volumes": _volumes,
    "secrets": lambda value, _paths: _granted(value, "/run/secrets"),
    "configs": lambda value, _paths: _granted(value, "/"),
    "tmpfs": lambda value, _paths: values.texts(value),
}


def _merged(base: Any, other: Any, keys: Keys = ()) -> Any:
    """Mappings are merged and lists joined, but a command is replaced."""
    in_service = keys[2:] if keys[:1] == ("services",) else ()
    if in_service in (("command",), ("entrypoint",), ("healthcheck", "test")):
        return other
    if (in_service or keys)[:1] == (EXTENSION,) and len(in_service or keys) == 2:
        return base | other if isinstance(base, dict) and isinstance(other, dict) else other
    if in_service == ("environment",):
        return (base or {}) | other
    if isinstance(base, dict) and isinstance(other, dict):
        return base | {key: _merged(base.get(key), other[key], (*keys, key)) for key in other}
    if isinstance(base, list) and isinstance(other, list):
        return base + other
    return base if other is None else other


def _drop(model: Any, keys: Keys) -> None:
    for key in keys[:-1]:
        model = model.get(key) if isinstance(model, dict) else None
    if isinstance(model, dict):
        model.pop(keys[-1], None)
