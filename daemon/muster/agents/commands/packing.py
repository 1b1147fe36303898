"""Pack the code of a Python agent for `muster run`."""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Collection
from shlex import quote
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.control.cli.parser import Misused
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import AgentCode
from muster_protocol.text import NotUtf8, decode_text
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import ast

MAIN: Final = "agent"
"""The module of a directory that has the agent."""

KINDS: Final = ("Agent", "Variable")
"""The classes of `muster` from which agents inherit."""

KEYED_ASSIGNMENT: Final = re.compile(r"keyed\b[^=]*= ")
"""Such as `keyed = True` or `keyed: bool = True`."""

OUTLINE: Final = re.compile(
    r"^(?P<imports>from [\w.]+ import \([^)]*\)|(?:from [\w.]+ )?import \w.*)"
    r"|^class (?P<name>\w+)(?:\[.*?])?(?P<bases>\([^)]*\))?:(?P<body>.*(?:\n(?:[ \t#].*|$))*)",
    re.MULTILINE,
)
"""An import or a class at the top level of a module."""

ENV_FILE: Final = re.compile(r"\.env(\.(?!example$|sample$|template$).+)?")
"""Files that usually hold passwords, such as `.env` and `.env.production`."""

NAMED_MAX: Final = 5
"""A warning names so many files."""

ZIP_DATE: Final = (1980, 1, 1, 0, 0, 0)
"""The date of all files: the same code has the same digest."""


def agent_of(
    command: list[str],
    module: str,
    python: str,
    *,
    keyed: bool = False,
    without: Collection[str] = (),
) -> tuple[AgentCode | None, bytes]:
    """The agent that a user has named, and its code if the hosts do not have it. `keyed`: its class
    has keys, even if the code does not show that. `without`: as for `ProjectTree`.
    Errors: UsageError."""
    name, _, kind = module.partition(":")
    name = name.removesuffix(".py")
    if is_code(command, has_module=bool(module)):
        agent, code = packed(command[0], python, name, kind, files=_files_of(command[0], without))
        return replace(agent, keyed=agent.keyed or keyed), code
    if keyed and not module:
        raise UsageError("--keyed is for Python agents")
    agent = AgentCode(module=name, kind=kind, python=python, keyed=keyed)
    return (agent if module else None), b""


def is_code(command: list[str], *, has_module: bool = False) -> bool:
    """Whether these arguments name a Python agent: one file, or a directory with `agent.py` or with
    `--module`. A script that the kernel can run is a program."""
    if len(command) != 1:
        return False
    path = command[0]
    if has_module and os.path.isdir(path):
        return True
    if not path.endswith(".py") or not os.path.isfile(path):
        return os.path.isfile(os.path.join(path, f"{MAIN}.py"))
    if not os.access(path, os.X_OK):
        return True
    with open(path, "rb") as file:
        return file.read(2) != b"#!"


def why_no_code(command: list[str]) -> str:
    """Explain why arguments that look like an agent name none. Returns "" for all others."""
    path = command[0] if command else ""
    if os.path.isdir(path):
        return f"{path}: there is no {MAIN}.py, which has the agent: name another with --module"
    if path.endswith((".py", "/")) and not os.path.exists(path):
        return f"{path}: there is no such file"
    return ""


def name_of(path: str) -> str:
    """The usual name of the agent in this file or directory."""
    return os.path.basename(os.path.abspath(path)).removesuffix(".py")


def check_name(module: str) -> None:
    """Errors: UsageError if Python would not find a file of this name."""
    if module in sys.stdlib_module_names or "." in module:
        raise UsageError(f"{module}.py needs another name: Python would import something else")


def packed(
    path: str,
    python: str,
    module: str = "",
    kind: str = "",
    *,
    files: dict[str, str] | None = None,
    is_newer: bool = False,
) -> tuple[AgentCode, bytes]:
    """The code in this file or directory, and where its agent is. `files`: only these. `is_newer`:
    as for `parsed`. Errors: UsageError."""
    is_file = os.path.isfile(path)
    is_named = bool(module or kind)
    module = module or (name_of(path) if is_file else MAIN)
    files = files or _files_of(path)
    source = next((file for file in _sources(module) if file in files), None)
    if source == f"{module}.py":
        check_name(module)
    keyed = source is not None and _is_keyed(parsed(files[source], is_newer=is_newer), module, kind)
    code = zipped(path, files)
    if not (is_named or is_newer):
        refuse_script(path, files)
    return AgentCode(module=module, kind=kind, python=python, keyed=keyed), code


def refuse_script(path: str, files: Collection[str] = ()) -> None:
    """Keep a script from the hosts, whose import would run it. `files`: those of a directory.
    Errors: UsageError if this file, or the `agent.py` of this directory, plainly has no agent."""
    from muster.agents.commands.plain_scripts import may_have_agent

    is_file = os.path.isfile(path)
    file = path if is_file else os.path.join(path, f"{MAIN}.py")
    modules = [] if is_file else [name.partition("/")[0].removesuffix(".py") for name in files]
    is_imported = os.path.isfile(file) and f"{MAIN}/__init__.py" not in files
    if is_imported and not may_have_agent(parsed(file), modules):
        raise Misused(
            f"{file} defines no agent, and is not executable with a #! line; nothing has run",
            "--deps sends a script with a `# /// script` header to the hosts, and runs it. If they "
            "have the file already: "
            f"-- python3 {quote(os.path.abspath(file))}. For an agent that is defined elsewhere, "
            "use --module",
        )


def _files_of(path: str, without: Collection[str] = ()) -> dict[str, str]:
    from muster.agents.commands.project_tree import ProjectTree

    if os.path.isfile(path):
        return {os.path.basename(path): path}
    return ProjectTree(path, without).files


def project_files(
    path: str, without: Collection[str] = (), *, with_empty_folders: bool = False
) -> dict[str, str]:
    """The files to send with `--deps`, by their names in the archive. uv.lock is large, and the
    hosts do not read it. A resolution may write *.egg-info. Errors: UsageError."""
    from muster.agents.commands.project_tree import ProjectTree

    if os.path.isfile(path):
        return _files_of(path)
    tree = ProjectTree(path, without)
    files = (tree.files | (tree.empty_folders if with_empty_folders else {})).items()
    return {name: file for name, file in files if name != "uv.lock" and ".egg-info/" not in name}


def zipped(path: str, files: dict[str, str], *, with_modes: bool = False) -> bytes:
    """A zip file with these files. `path`: for messages. `with_modes`: executable files stay so.
    Errors: UsageError."""
    import shutil
    import zipfile
    from io import BytesIO

    _check_size(path, files)
    buffer = BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name, file in sorted(files.items()):
            info = zipfile.ZipInfo(name, ZIP_DATE)
            if info.is_dir():
                archive.writestr(info, b"")
                continue
            info.compress_type = zipfile.ZIP_DEFLATED
            if with_modes and os.access(file, os.X_OK):
                info.external_attr = 0o755 << 16
            try:
                with open(file, "rb") as handle, archive.open(info, "w") as member:
                    shutil.copyfileobj(handle, member)
            except OSError as error:
                raise UsageError(f"{file}: {error.strerror}") from error
    return buffer.getvalue()


def _check_size(path: str, files: dict[str, str]) -> None:
    """Errors: UsageError if these files are too large for code."""
    from muster_protocol.programs.artifacts import CODE_BYTES_MAX

    for file in files.values():
        if os.path.exists(file) and not (os.path.isfile(file) or os.path.isdir(file)):
            raise UsageError(f"{file} is not a regular file: list it in .musterignore")
    sizes = {name: os.path.getsize(file) for name, file in files.items() if os.path.isfile(file)}
    if (size := sum(sizes.values())) > CODE_BYTES_MAX:
        raise UsageError(
            f"{path}: its code has {short_size(size)}, the limit is {short_size(CODE_BYTES_MAX)}, "
            f"and {max(sizes, key=sizes.__getitem__)} is its largest file: send models and data "
            "with --artifact NAME=PATH, or leave them out with .musterignore"
        )


def _sources(module: str) -> tuple[str, str]:
    """The files that may have this module."""
    path = module.replace(".", "/")
    return f"{path}.py", f"{path}/__init__.py"


def parsed(file: str, *, is_newer: bool = False) -> ast.Module:
    """The syntax tree of a file. `is_newer`: it may be for a later Python, which alone can judge
    its syntax. Errors: UsageError, so that nothing is stored which can never run."""
    import ast

    try:
        with open(file, "rb") as handle:
            content = handle.read()
        text = decode_text(content, errors="replace")  # the file may declare its own encoding
        compile(content, file, "exec")  # finds more errors than the parser
        return ast.parse(content)
    except SyntaxError as error:
        if is_newer:
            return _outline(text.replace("\r\n", "\n"))
        raise UsageError(f"{file}, line {error.lineno}: {error.msg}") from error
    except (NotUtf8, ValueError) as error:
        raise UsageError(f"{file}: {error}") from error
    except OSError as error:
        raise UsageError(f"{file}: {error.strerror}") from error


def _outline(text: str) -> ast.Module:
    """The imports and classes of a module that this Python cannot parse. They show its agents."""
    import ast

    tree = ast.parse("")
    for found in OUTLINE.finditer(text):
        keyed = re.findall(r"(?m)^(?: {1,4}|\t)(keyed\b.*=.*)", found["body"] or "") or ["pass"]
        statement = found["imports"] or f"class {found['name']}{found['bases'] or ''}: {keyed[0]}"
        with contextlib.suppress(SyntaxError):  # a line of a long string may look like code
            tree.body += ast.parse(statement).body
    return tree


def _is_keyed(tree: ast.Module, module: str, kind: str) -> bool:
    """The agent `kind`, or a class from which it inherits, says `keyed = True`. Without `kind`: the
    only agent of the module. Errors: UsageError if it has several."""
    import ast

    keyed = dict[str, bool]()
    agents = list[str]()
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            bases = [ast.unparse(base).removeprefix("muster.") for base in node.bases]
            assignments = [
                line for line in map(ast.unparse, node.body) if KEYED_ASSIGNMENT.match(line)
            ]
            is_keyed = (
                assignments[-1].endswith("= True") if assignments else any(map(keyed.get, bases))
            )
            keyed[node.name] = is_keyed
            if any(base in (*KINDS, *agents) for base in bases):
                agents.append(node.name)
    if kind:
        return keyed.get(kind, False)
    if len(agents) > 1:
        one = f"--name {agents[-1].lower()} --module {module}:{agents[-1]}"
        reason = f"{module} has several agents ({', '.join(agents)})"
        raise UsageError(f"{reason}: choose one, such as {one}")
    return any(keyed[name] for name in agents or keyed)


def warnings(path: str, without: Collection[str] = ()) -> list[str]:
    """What the user should know about the files of this directory. Errors: UsageError."""
    from muster.agents.commands.project_tree import IGNORE_FILE, ProjectTree

    tree = ProjectTree(path, without)
    found = [
        f"the hosts do not get {name}, since {reason}; list it in {IGNORE_FILE} to end this warning"
        for name, reason in sorted(tree.left_out.items())
    ]
    return [each for each in (_private_files(path, tree.files), _neighbours(path), *found) if each]


def _neighbours(path: str) -> str:
    """A warning if this is a single file that imports modules beside it, and else ""."""
    import ast

    if not os.path.isfile(path):
        return ""
    modules = []
    for node in ast.walk(parsed(path, is_newer=True)):
        if isinstance(node, ast.Import):
            modules += [each.name for each in node.names]
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules.append(node.module)
    directory = os.path.join(os.path.dirname(path) or ".", "")
    sources = {file for each in modules if each != name_of(path) for file in _sources(each)}
    if not (missing := sorted(file for file in sources if os.path.isfile(directory + file))):
        return ""
    return (
        f"the hosts do not get {', '.join(missing[:NAMED_MAX])}, which {path} imports: send the "
        f"directory, with muster run {directory} --module {name_of(path)} for an agent, or with "
        "--project for a script"
    )


def _private_files(path: str, files: dict[str, str]) -> str:
    """A warning about `.env` files, and those that git ignores, in this directory; "" if it has
    none. They are sent all the same: agents may rely on them. Errors: UsageError."""
    from pathlib import Path

    from muster.agents.commands.ignore_files import IgnoreFiles
    from muster.agents.commands.project_tree import IGNORE_FILE

    top = Path(os.path.abspath(path))
    repository = next((folder for folder in (top, *top.parents) if (folder / ".git").exists()), top)
    by_git = IgnoreFiles(".gitignore", repository)
    by_muster = IgnoreFiles(IGNORE_FILE, top)
    names = [
        name
        for name in sorted(files)
        if ENV_FILE.fullmatch(os.path.basename(name)) or by_git.is_ignored(top / name)
        if by_muster.is_ignored(top / name) is None
    ]
    if not names:
        return ""
    more = f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else ""
    return (
        f"all hosts get {', '.join(names[:NAMED_MAX])}{more}, which may be private: list files in "
        f"{os.path.join(path, IGNORE_FILE)} to leave them out, and pass passwords with --secret"
    )
