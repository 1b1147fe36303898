"""The Python packages that travel with a program (`muster run --deps`).

The command resolves them once into a *lock*: a zip file that the store keeps beside the code, under
its own digest. Each host that may run the program builds an environment from it ahead of time.
"""

from __future__ import annotations

import hashlib
from typing import Final

from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Task

PYTHON_FILE: Final = "python-version"
"""In a lock: the minor version of Python, such as "3.12"."""

HASHED_FILE: Final = "requirements.txt"
"""In a lock: the packages, with their versions and hashes."""

UNHASHED_FILE: Final = "sources.txt"
"""In a lock: git commits, and paths below `LOCAL_FOLDER`. They cannot have hashes."""

LOCAL_FOLDER: Final = "local"

MINIMUM_VERSIONS: Final = {"trio": "0.32", "msgspec": "0.22"}
"""muster needs these packages inside a program, with the bounds of its own pyproject.toml."""

RUNTIME_REQUIREMENTS: Final = (
    *(f"{name}>={version}" for name, version in MINIMUM_VERSIONS.items()),
    "anyio",  # only `connect()` needs it, and checks its version
)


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
    return {digest: content for digest, content in files.items() if digest}
