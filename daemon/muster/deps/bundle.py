"""Finds out what a program with `--deps` runs, and packs its code and its lock."""

from __future__ import annotations

import ast
import hashlib
import os
import tempfile
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from muster.agents.commands import packing
from muster.base.uv import OWN_PYTHON
from muster.deps import requirements
from muster.deps.lock_file import packed_lock
from muster.deps.pylock import Package
from muster.deps.requirements import PYTHONS, Requirements
from muster.deps.resolving import Resolver, write_lines
from muster_protocol.errors import UsageError
from muster_protocol.programs.dependencies import project_directory
from muster_protocol.programs.records import AgentCode, Dependencies, Task
from muster_protocol.programs.workloads import is_host_process

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context

AGENT_BASES: Final = ("muster.Agent", "muster.Variable", "muster.Queue")

VERSIONS_FILE: Final = ".muster-versions"
"""A build may write the version from git into the project. With this file in the code, each such
version gets its own copy, so a rollback finds the earlier one unchanged."""


class _Source(msgspec.Struct, frozen=True):
    """`path`: the file or directory that travels. `main`: the Python file that runs, if that is
    known. `command`: empty for an agent. `module`: the agent's; "" for the usual one."""

    path: Path
    main: Path | None = None
    command: tuple[str, ...] = ()
    module: str = ""


def bundled(
    name: str, task: Task, args: argparse.Namespace, context: Context, directory: str
) -> tuple[Task, dict[str, bytes]]:
    """The task with its dependencies, and the parameters `code` and `lock` of `programs.put`.
    `directory`: where paths begin. Errors: UsageError, LocalError."""
    if not args.deps:
        raise UsageError("--project sends a directory with its packages: add --deps")
    if not is_host_process(task):
        raise UsageError("only a command or an agent has `deps`")
    source = _source(task.command, args, Path(directory))
    if source.command and args.keyed:
        raise UsageError("--keyed is for Python agents")
    wanted, python = _wanted(source.path, source.main, args.python)
    is_newer = PYTHONS.index(python) > PYTHONS.index(OWN_PYTHON)
    if source.command and source.main and not is_newer:
        packing.parsed(str(source.main))
    with tempfile.TemporaryDirectory(prefix="muster-deps-") as temporary:
        work = Path(temporary).resolve()
        # The resolution comes first, because a build may write files into the project.
        packages = _resolved(wanted, python, context, work)
        agent = None
        project = ""
        if source.command:
            code = _packed_command(source.path, packages, work, args.artifact_paths)
            project = project_directory(hashlib.sha256(code).hexdigest(), name)
        else:
            agent, code = _packed_agent(source, args, is_newer=is_newer)
        lock = packed_lock(wanted, python, packages, work, project, without=args.artifact_paths)
    _note_unused(wanted, source.main, context)
    for warning in packing.warnings(str(source.path), args.artifact_paths):
        context.terminal.note(warning)
    task = replace(task, command=source.command, agent=agent, deps=Dependencies())
    return task, {"code": code, "lock": lock}


def locked(
    path: Path,
    main: Path | None,
    python: str,
    context: Context,
    *,
    more: Sequence[str] = (),
    without: Collection[str] = (),
) -> bytes:
    """The lock of a file or directory. `main`: as in `_Source`. `python`: the option. `more`:
    requirements beside the user's. `without`: as for `ProjectTree`.
    Errors: UsageError, LocalError."""
    wanted, python = _wanted(path, main, python)
    with tempfile.TemporaryDirectory(prefix="muster-deps-") as temporary:
        work = Path(temporary).resolve()
        packages = _resolved(wanted, python, context, work, more=more)
        lock = packed_lock(wanted, python, packages, work, without=without)
    _note_unused(wanted, main, context)
    return lock


def _wanted(path: Path, main: Path | None, python: str) -> tuple[Requirements, str]:
    wanted = (
        requirements.of_directory(path, main) if path.is_dir() else requirements.of_script(path)
    )
    return wanted, requirements.python_version(wanted, python)


def _resolved(
    wanted: Requirements, python: str, context: Context, work: Path, more: Sequence[str] = ()
) -> list[Package]:
    terminal = context.terminal
    terminal.progress(f"resolving the packages of {wanted.file}")
    try:
        return Resolver(wanted, python, context.environ, work, terminal.note).packages(more)
    finally:
        terminal.progress("")


def _note_unused(wanted: Requirements, main: Path | None, context: Context) -> None:
    if names := ", ".join(requirements.unused(wanted, main)):
        context.terminal.note(f"the hosts get the packages of {wanted.file}, and ignore {names}")


def is_script(path: str) -> bool:
    """Whether this is a Python file that defines no agent. Errors: UsageError."""
    if not (path.endswith(".py") and os.path.isfile(path)):
        return False
    imported: dict[str, str] = {}
    bases = []
    for node in ast.walk(packing.parsed(path, is_newer=True)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            package = f"{node.module}." if isinstance(node, ast.ImportFrom) else ""
            imported |= {each.asname or each.name: package + each.name for each in node.names}
        elif isinstance(node, ast.ClassDef):
            bases += [ast.unparse(base).partition("[")[0].partition(".") for base in node.bases]
    names = (imported.get(first, first) + dot + rest for first, dot, rest in bases)
    return not any(name in AGENT_BASES for name in names)


def _source(command: tuple[str, ...], args: argparse.Namespace, directory: Path) -> _Source:
    first = command[0] if command else ""
    main = directory / args.project / first
    path = directory / args.project if args.project else main
    module = args.module.partition(":")[0].removesuffix(".py")
    if args.project and not path.is_dir():
        raise UsageError(f"--project {path}: there is no such directory")
    if first.endswith(".py"):
        if not main.is_file():
            raise UsageError(f"{main}: there is no such file")
        name = os.path.relpath(main, path) if args.project else main.name
        if name.startswith("../"):
            raise UsageError(f"{main} is not in --project {path}")
        if not module and is_script(str(main)):
            return _Source(path, main, ("python", name, *command[1:]))
        module = module or name.removesuffix(".py").replace("/", ".")
    elif args.project:
        if bool(command) == bool(module):
            raise UsageError("--project needs either a command, or an agent as --module")
        return _Source(path, command=command, module=module)
    elif first and path.is_dir():
        main = path / f"{packing.MAIN}.py"
        if not (module or main.is_file()):
            raise UsageError(f"{packing.why_no_code([str(path)])}; a command needs --project")
    else:
        raise UsageError("--deps needs a Python file, an agent's directory, or --project DIR")
    if len(command) > 1:
        raise UsageError(f"an agent takes no arguments: {command[1]}")
    return _Source(path, main, module=module)


def _packed_command(
    path: Path, packages: list[Package], work: Path, without: Collection[str]
) -> bytes:
    files = packing.project_files(str(path), without, with_empty_folders=True)
    if versions := [each.version for each in packages if each.is_editable and each.version]:
        files[VERSIONS_FILE] = str(write_lines(work / VERSIONS_FILE, sorted(versions)))
    return packing.zipped(str(path), files, with_modes=True)


def _packed_agent(
    source: _Source, args: argparse.Namespace, *, is_newer: bool
) -> tuple[AgentCode, bytes]:
    path = str(source.path)
    files = packing.project_files(path, args.artifact_paths)
    kind = args.module.partition(":")[2]
    agent, code = packing.packed(path, "", source.module, kind, files=files, is_newer=is_newer)
    return replace(agent, keyed=agent.keyed or args.keyed), code
