"""Load the code of an agent."""

from __future__ import annotations

import contextlib
import importlib
import io
import os
import shutil
import sys
import traceback
import zipfile
from pathlib import Path
from typing import Final

import muster_protocol
from muster.client._own_files import DIRECTORY_VARIABLE
from muster.runtime.agent import Agent
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.limits import BLOB_RESERVE_BYTES
from muster_protocol.programs.artifacts import STORED_CODE_BYTES_MAX
from muster_protocol.programs.records import AgentCode
from muster_protocol.units import format_size

OUR_DIRECTORIES: Final = (str(Path(__file__).parents[2]), *muster_protocol.__path__)
"""The files of muster, in which no author of an agent searches for an error."""


class CannotLoad(LocalError):
    """The code does not run on this host. The text is the reason, for operators."""


def unpack(content: bytes, directory: Path) -> None:
    """Write the files of an agent's code. Errors: CannotLoad."""
    try:
        with zipfile.ZipFile(io.BytesIO(content)) as archive:
            if sum(file.file_size for file in archive.infolist()) > STORED_CODE_BYTES_MAX:
                raise CannotLoad(f"its code has more than {STORED_CODE_BYTES_MAX} bytes")
            archive.extractall(directory)
    except (zipfile.BadZipFile, OSError) as error:
        raise CannotLoad(f"its code cannot be unpacked: {error}") from error


def copy(fetched: Path, directory: Path) -> None:
    """Copy large code, so that changes to its files end with this process. Errors: CannotLoad."""
    try:
        size = sum(512 * path.stat().st_blocks for path in fetched.rglob("*"))
        if size > (free := max(0, shutil.disk_usage(directory).free - BLOB_RESERVE_BYTES)):
            raise CannotLoad(
                f"its code needs {format_size(size)}, and {format_size(free)} are left"
            )
        for path in fetched.iterdir():  # `directory` keeps its mode
            (shutil.copytree if path.is_dir() else shutil.copy)(path, directory / path.name)
    except OSError as error:
        raise CannotLoad(f"its code cannot be copied: {error}") from error


def load(code: AgentCode) -> type[Agent]:
    """Import the class of an agent. Errors: CannotLoad."""
    try:
        module = importlib.import_module(code.module)
    except (Exception, SystemExit) as error:
        raise CannotLoad(_reason(error) + advice(error, code)) from error
    agents = [
        value
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, Agent)
    ]
    defined = [kind for kind in agents if kind.__module__ == code.module]
    names = ", ".join(kind.__name__ for kind in defined)
    if code.kind:
        matching = [kind for kind in agents if kind.__name__ == code.kind]
        if not matching:
            has = f"; it has {names}" if names else ""
            raise CannotLoad(f"{code.module} has no agent {code.kind}{has}")
        return matching[0]
    if len(defined) != 1:
        several = f"several agents ({names}): choose one with --module {code.module}:CLASS"
        what = several if defined else "no muster.Agent"
        raise CannotLoad(f"{code.module} has {what}")
    return defined[0]


def check_keyed(agent: Agent, code: AgentCode) -> None:
    """Check that a class has keys if its program says so. Errors: CannotLoad."""
    kind = type(agent).__name__
    if agent.keyed and not code.keyed:
        raise CannotLoad(f"{kind} has one agent for each key: run it with --keyed")
    if code.keyed and not agent.keyed:
        raise CannotLoad(f"{kind} has no `keyed = True`: run it without --keyed")
    if agent.keyed and agent.schedules:
        reason = "plan actions with muster.Schedule instead"
        raise CannotLoad(f"{kind} has one agent for each key, and so no `schedules`: {reason}")


def _reason(error: BaseException) -> str:
    """The error in words, and its line: in the user's own code, even if a library has raised it."""
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if "importlib" not in frame.filename
        and not frame.filename.startswith((*OUR_DIRECTORIES, contextlib.__file__))
    ]
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        frames = [
            each for each in frames if Path(each.filename).is_relative_to(directory)
        ] or frames
    location = f" ({Path(frames[-1].filename).name}, line {frames[-1].lineno})" if frames else ""
    what = str(error).lower() if isinstance(error, ModuleNotFoundError) else str(error)
    kind = "" if isinstance(error, ImportError | UsageError) else f"{type(error).__name__}: "
    return f"{kind}{what or 'it cannot be imported'}{location}"


def advice(error: BaseException, code: AgentCode) -> str:
    """How a missing package gets to the hosts."""
    if not isinstance(error, ModuleNotFoundError) or not code.digest or error.name == code.module:
        return ""
    own = "if it is your own module, run the directory that has it, with --module"
    if code.lock:
        return f": add its package to the dependencies; {own}"
    return f": muster run --deps installs packages on the hosts; {own}"


def make_importable(directory: Path) -> None:
    """Let modules in this directory be found before all others. Tracebacks leave it out."""
    sys.path.insert(0, str(directory))
    os.environ[DIRECTORY_VARIABLE] = str(directory)
