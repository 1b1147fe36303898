"""The Python packages that travel with a program (`muster run --deps`).

The command resolves them once into a *lock*: a zip file that the store keeps beside the code, under
its own digest. Each host that may run the program builds an environment from it ahead of time.
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Task

PYTHON_FILE: Final = "python-version"
"""In a lock: the minor version of Python, such as "3.12", or a range within it."""

HASHED_FILE: Final = "requirements.txt"
"""In a lock: the packages, with their versions and hashes."""

UNHASHED_FILE: Final = "sources.txt"
"""In a lock: git commits, and paths in the lock. They need no hashes."""

LOCAL_FOLDER: Final = "local"
WORKSPACE_FOLDER: Final = "workspace"
"""In a lock: the path dependencies inside the project, and those elsewhere in its workspace."""

LOCAL_FILE: Final = "local.json"
"""In a lock, if it has any: the list of `LocalPackage`."""

UPGRADE_FILE: Final = "this-program-needs-muster-0.5-on-the-host"
"""A lock with `LOCAL_FILE` includes this missing file in `HASHED_FILE`. Release 0.4.0 would skip
the local packages, so its build has to fail, and it does so with this name as the reason."""

MINIMUM_VERSIONS: Final = {"trio": "0.32", "msgspec": "0.22"}
"""muster needs these packages inside a program, with the bounds of its own pyproject.toml."""

RUNTIME_REQUIREMENTS: Final = (
    *(f"{name}>={version}" for name, version in MINIMUM_VERSIONS.items()),
    "anyio",  # only `connect()` needs it, and checks its version
)


class LocalPackage(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A directory to install, for which a line in `UNHASHED_FILE` is not enough."""

    name: str
    path: str
    project: str
    """If this is a `project_directory`, `path` is in the command's code. Otherwise it is in the
    lock. The environment refers to that directory, so no other program can share it."""
    is_editable: bool
    condition: str
    """Empty, or a semicolon and an environment marker."""
    version: str
    """The version that the build has to produce; empty if it does not depend on a repository."""


def project_directory(digest: str, name: str) -> str:
    """The name of the directory in which hosts unpack this code for the program `name`."""
    return f"project-{digest}-{name}"


def with_digests(task: Task, *, code: bytes, lock: bytes) -> Task:
    """The task with the digests of the files that came with it. Without a file, it keeps the digest
    that it has. Errors: UsageError."""
    agent = task.agent
    deps = task.deps
    if lock and deps is None:
        raise UsageError("a `lock` is for a task with `deps`")
    if lock and deps is not None:
        deps = replace(deps, lock=hashlib.sha256(lock).hexdigest())
    if code and agent is not None:
        agent = replace(agent, digest=hashlib.sha256(code).hexdigest())
    elif code and deps is not None:
        deps = replace(deps, project=hashlib.sha256(code).hexdigest())
    if agent is not None:
        agent = replace(agent, lock=deps.lock if deps is not None else "")
    return replace(task, agent=agent, deps=deps)


def stored_files(task: Task, *, code: bytes = b"", lock: bytes = b"") -> dict[str, bytes]:
    """The digests that a task needs in the store, each with its file if that is given."""
    files = {task.deps.project: code, task.deps.lock: lock} if task.deps is not None else {}
    if task.agent is not None:
        files[task.agent.digest] = code
    return {
        digest: content for digest, content in files.items() if digest and digest not in task.blobs
    }
