"""Reads what a script or a project requires: its packages, and its version of Python."""

from __future__ import annotations

import operator
import re
from pathlib import Path
from typing import Any, Final

import msgspec

from muster.base.config.text_files import parse_toml, read_text
from muster.base.uv import OWN_PYTHON, UvFailed, run_uv
from muster_protocol.errors import UsageError

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
"""Far more than any script or list of packages has."""

PYTHONS: Final = tuple(f"3.{minor}" for minor in range(11, 40))
"""The versions on which muster may run."""

PATCH_RELEASES: Final = 100
"""More than any minor version of Python gets."""

OTHER_LOCKS: Final = ("pylock.toml", "poetry.lock", "pdm.lock", "Pipfile.lock")
UNUSED_SETTINGS: Final = (
    *("default-groups", "build-constraint-dependencies", "no-binary", "no-binary-package"),
    *("config-settings", "config-settings-package", "extra-build-dependencies"),
    *("extra-build-variables", "no-build-isolation", "no-build-isolation-package"),
)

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
    `workspace`: the root of the workspace of which it is a member. `is_package`: uv installs the
    project itself. `runs_uninstalled`: its modules can be imported without that, too. `uv_header`:
    the TOML of a script's header, if it has settings for uv."""

    file: Path
    root: Path | None
    requires_python: str = ""
    has_uv_lock: bool = False
    workspace: Path | None = None
    is_package: bool = False
    runs_uninstalled: bool = False
    uv_header: str = ""


def of_script(script: Path, root: Path | None = None) -> Requirements:
    """Errors: UsageError unless it has one header."""
    headers = _HEADER.findall(_read(script))
    if len(headers) > 1:
        raise UsageError(f"{script} has more than one `# /// script` header")
    if not headers and re.search(r"(?m)^# ///( script)?[ \t]+$", _read(script)):
        reason = "a `# ///` line of its header ends with spaces, which PEP 723 does not allow"
        raise UsageError(f"{script}: {reason}: remove them")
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
    if has_uv_lock and not (project or _nested(tables, "tool", "uv", "workspace")):
        raise UsageError(f"{root / 'uv.lock'} needs a pyproject.toml with [project] beside it")
    if has_uv_lock or (project and (project.get("dependencies") or not listed.exists())):
        workspace = _workspace(root.resolve())
        is_package = _nested(tables, "tool", "uv", "package")
        return Requirements(
            file=pyproject,
            root=root,
            requires_python=_requires_python(project),
            has_uv_lock=(workspace / "uv.lock").exists(),
            workspace=workspace,
            is_package="build-system" in tables if is_package is None else is_package,
            runs_uninstalled=not ("scripts" in project or (root / "src").is_dir()),
        )
    if listed.exists():
        return Requirements(file=listed, root=root, requires_python=_requires_python(project))
    if main is not None and main.is_file() and "# /// script" in _read(main):
        return of_script(main, root)
    if _nested(tables, "tool", "uv", "workspace"):
        raise UsageError(f"{root} is a workspace without uv.lock: run `uv lock` there")
    raise UsageError(f"{root} has no requirements.txt, and no pyproject.toml with [project]")


def _workspace(root: Path) -> Path:
    """A project outside of a workspace is its own. Errors: UsageError."""
    try:
        return Path(run_uv("workspace", "dir", "--no-cache", directory=root, environ={}).strip())
    except UvFailed as error:
        if setting(root, "tool", "uv", "managed") is False:
            return root
        raise UsageError(f"{root / 'pyproject.toml'}: {error}") from error


def setting(directory: Path, *keys: str) -> Any:
    """A value in a directory's pyproject.toml; None if there is none. Errors: UsageError."""
    file = directory / "pyproject.toml"
    return _nested(parse_toml(_read(file), file), *keys) if file.exists() else None


def _nested(table: Any, *keys: str) -> Any:
    for key in keys:
        table = table.get(key) if isinstance(table, dict) else None
    return table


def unused(requirements: Requirements, main: Path | None) -> list[str]:
    """What the project has, but hosts do not follow. Errors: UsageError."""
    root = requirements.root
    if root is None:
        return []
    files = () if requirements.has_uv_lock else (*OTHER_LOCKS, "requirements.txt")
    names = [name for name in files if (root / name).exists() and root / name != requirements.file]
    if "requirements.txt" in str(setting(root, "tool")):  # it has the dynamic dependencies
        names = [name for name in names if name != "requirements.txt"]
    is_other = main is not None and main != requirements.file and main.is_file()
    if main and is_other and b"# /// script" in main.read_bytes():
        names.append(f"the header of {main.name}")
    top = requirements.workspace or root
    return names + [f"tool.uv.{key}" for key in UNUSED_SETTINGS if setting(top, "tool", "uv", key)]


def python_version(requirements: Requirements, chosen: str) -> str:
    """The minor version for all hosts: the `chosen` one, that of `.python-version`, this command's
    own, or the oldest that fits. Errors: UsageError."""
    origin = "--python"
    folders = filter(None, (requirements.root, requirements.workspace))
    files = (folder / ".python-version" for folder in folders)
    if not chosen and (file := next(filter(Path.exists, files), None)):
        pinned = re.search(r"(?m)^[^#\d]*(\d+\.\d+)", _read(file))
        chosen = pinned[1] if pinned else ""
        origin = str(file)
    if chosen and chosen not in PYTHONS:
        raise UsageError(
            f"{origin}: --deps needs a version such as 3.12, from 3.11 on, not {chosen}"
        )
    required = requirements.requires_python
    for version in [chosen] if chosen else [OWN_PYTHON, *PYTHONS]:
        if releases_of(version, required):
            return version
    other = f"{origin} says {chosen}" if chosen else "muster needs 3.11 or later"
    raise UsageError(f"{requirements.file} requires Python {required}, but {other}")


def python_request(requirements: Requirements, version: str) -> str:
    """What hosts ask uv for: the minor version, or a range if only some of its releases fit."""
    required = requirements.requires_python
    fits_all = len(releases_of(version, required)) == PATCH_RELEASES
    return version if fits_all else f"=={version}.*,{required.replace(' ', '')}"


def releases_of(version: str, specifier: str) -> list[str]:
    """The releases of a minor version that meet a specifier of PEP 440. Errors: UsageError."""
    clauses = [clause for clause in specifier.split(",") if clause.strip()]
    return [
        f"{version}.{patch}"
        for patch in range(PATCH_RELEASES)
        if all(_meets((*map(int, version.split(".")), patch), clause) for clause in clauses)
    ]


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
