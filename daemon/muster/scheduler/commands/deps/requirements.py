"""Reads what a script or a project requires: its packages, and its version of Python."""

from __future__ import annotations

import operator
import re
from pathlib import Path
from typing import Any, Final

import msgspec

from muster.base.config.text_files import parse_toml, read_text
from muster.base.uv import OWN_PYTHON
from muster_protocol.errors import UsageError

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Far more than any script or list of packages has."""

PYTHONS: Final = tuple(f"3.{minor}" for minor in range(11, 40))
"""The versions on which muster may run."""

_HEADER: Final = re.compile(r"(?m)^# /// script$\s((?:^#(?: .*)?$\s)*)^# ///$")
"""The inline metadata of PEP 723."""

_CLAUSE: Final = re.compile(r"\s*(~=|===?|!=|<=?|>=?)\s*(\d+(?:\.\d+){0,2})(\.\*|[a-z]+\d*)?\s*")
_OPERATORS: Final = {
    "==": operator.eq,
    "===": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}


class Requirements(msgspec.Struct, frozen=True, kw_only=True):
    """`file` lists the packages. `root`: the directory that travels; None for a single file.
    `is_package`: the project works only if it is installed itself. `uv_header`: the TOML of a
    script's header, if it has settings for uv."""

    file: Path
    root: Path | None
    requires_python: str = ""
    has_uv_lock: bool = False
    is_package: bool = False
    uv_header: str = ""


def of_script(script: Path, root: Path | None = None) -> Requirements:
    """Errors: UsageError unless it has one header."""
    headers = _HEADER.findall(_read(script))
    if len(headers) > 1:
        raise UsageError(f"{script} has more than one `# /// script` header")
    if not headers and re.search(r"(?m)^# /// script$", _read(script)):
        raise UsageError(f"the header of {script} is not closed: end its comments with `# ///`")
    if not headers:
        raise UsageError(
            f"{script} has no `# /// script` header with its dependencies (PEP 723): add one, or "
            "name a directory with pyproject.toml or requirements.txt as --project"
        )
    text = "\n".join(line[2:] for line in headers[0].splitlines())
    table = parse_toml(text, f"the header of {script}")
    if unknown := table.keys() - {"dependencies", "requires-python", "tool"}:
        known = "PEP 723 has dependencies, requires-python and tool"
        raise UsageError(f"the header of {script} has the unknown key {min(unknown)!r}: {known}")
    return Requirements(
        file=script,
        root=root,
        requires_python=_requires_python(table),
        has_uv_lock=Path(f"{script}.lock").exists(),
        uv_header=text if _nested(table, "tool", "uv") else "",
    )


def of_directory(root: Path, main: Path | None) -> Requirements:
    """`main`: a file whose header counts if nothing else lists packages. Errors: UsageError."""
    pyproject = root / "pyproject.toml"
    listed = root / "requirements.txt"
    tables = parse_toml(_read(pyproject), pyproject) if pyproject.exists() else {}
    project = tables.get("project", {})
    if not isinstance(project, dict):
        raise UsageError(f"{pyproject}: `project` has to be a table")
    has_uv_lock = (root / "uv.lock").exists()
    if has_uv_lock and not project:
        raise UsageError(f"{root / 'uv.lock'} needs a pyproject.toml with [project] beside it")
    if project and (has_uv_lock or project.get("dependencies") or not listed.exists()):
        needs_install = "scripts" in project or (root / "src").is_dir()
        return Requirements(
            file=pyproject,
            root=root,
            requires_python=_requires_python(project),
            has_uv_lock=has_uv_lock or _is_in_locked_workspace(root.resolve()),
            is_package="build-system" in tables and needs_install,
        )
    if listed.exists():
        return Requirements(file=listed, root=root, requires_python=_requires_python(project))
    if main is not None and main.is_file() and _HEADER.search(_read(main)):
        return of_script(main, root)
    raise UsageError(f"{root} has no requirements.txt, and no pyproject.toml with [project]")


def _is_in_locked_workspace(root: Path) -> bool:
    """The members of a workspace share the uv.lock of the next project above them."""
    top = next((each for each in root.parents if (each / "pyproject.toml").exists()), None)
    if top is None or not (lock := top / "uv.lock").exists():
        return False
    tables = parse_toml(_read(lock), lock)
    return any(
        _nested(package, "source", kind) == str(root.relative_to(top))
        for package in tables.get("package", ())
        if _nested(package, "name") in (_nested(tables, "manifest", "members") or ())
        for kind in ("editable", "virtual")
    )


def _nested(table: Any, *keys: str) -> Any:
    for key in keys:
        table = table.get(key) if isinstance(table, dict) else None
    return table


def unlocked(requirements: Requirements) -> list[str]:
    """The dependencies of a project that its own uv.lock lacks. Errors: UsageError."""
    file = requirements.file
    lock = file.with_name("uv.lock")
    if file.name != "pyproject.toml" or not lock.exists():
        return []
    locked = [_nested(each, "name") for each in parse_toml(_read(lock), lock).get("package", ())]
    listed = _nested(parse_toml(_read(file), file), "project", "dependencies") or ()
    names = (re.split(r"[^\w.-]", each.strip())[0] for each in listed if ";" not in each)
    return [name for name in names if re.sub(r"[-_.]+", "-", name).lower() not in locked]


def python_version(requirements: Requirements, chosen: str) -> str:
    """The minor version for all hosts: the `chosen` one, that of `.python-version`, this command's
    own, or the oldest that fits. Errors: UsageError."""
    origin = "--python"
    if (
        not chosen
        and requirements.root
        and (file := requirements.root / ".python-version").exists()
    ):
        pinned = re.search(r"(?m)^[^#\d]*(\d+\.\d+)", _read(file))
        chosen = pinned[1] if pinned else ""
        origin = str(file)
    if chosen and chosen not in PYTHONS:
        raise UsageError(
            f"{origin}: --deps needs a version such as 3.12, from 3.11 on, not {chosen}"
        )
    required = requirements.requires_python
    for version in [chosen] if chosen else [OWN_PYTHON, *PYTHONS]:
        if allows(required, version):
            return version
    other = f"{origin} says {chosen}" if chosen else "muster needs 3.11 or later"
    raise UsageError(f"{requirements.file} requires Python {required}, but {other}")


def allows(specifier: str, version: str) -> bool:
    """Whether any release of a minor version meets a specifier of PEP 440. Errors: UsageError."""
    clauses = [clause for clause in specifier.split(",") if clause.strip()]
    releases = [(*map(int, version.split(".")), patch) for patch in range(100)]
    return any(all(_meets(release, clause) for clause in clauses) for release in releases)


def _meets(release: tuple[int, ...], clause: str) -> bool:
    found = _CLAUSE.fullmatch(clause)
    if found is None:
        raise UsageError(f"requires-python: {clause.strip()!r} is no condition such as '>=3.11'")
    bound = tuple(map(int, found[2].split(".")))
    if found[1] == "~=":
        return release >= bound and release[: len(bound) - 1] == bound[:-1]
    length = len(bound) if found[3] == ".*" else 3
    return bool(_OPERATORS[found[1]](release[:length], (*bound, 0, 0)[:length]))


def _requires_python(table: dict[str, Any]) -> str:
    return str(table.get("requires-python", ""))


def _read(file: Path) -> str:
    return read_text(str(file), bytes_max=FILE_BYTES_MAX).replace("\r\n", "\n")
