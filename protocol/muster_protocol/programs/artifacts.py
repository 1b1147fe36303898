"""The large files of a program: its artifacts, pushed images, and code that does not fit the store.

Each is a durable blob that the program owns. A task names it by its digest, so it belongs to the
version, and a rollback needs nothing else. An artifact is a tar archive; code and locks are the
same zip files as in the store. Each host that may run the program unpacks them ahead of time.
An image has a blob for each layer, and one for its configuration.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from muster_protocol.errors import UsageError
from muster_protocol.limits import TRANSACTION_MAX
from muster_protocol.programs.images import pushed_images
from muster_protocol.programs.records import Artifact, Program, Task

ARTIFACTS_MAX: Final = 32
"""A program may have so many, because its transaction needs a condition for each."""

BLOBS_MAX: Final = TRANSACTION_MAX - 4
"""The same for all blobs of a version. The transaction has a few other conditions."""

CODE_BYTES_MAX: Final = 200 * 2**20
"""The files of a program's code, or of its lock. The client packs them in memory."""

STORED_CODE_BYTES_MAX: Final = 20_000_000
"""The files of a zip file in the store. An agent unpacks them into a directory in memory."""


def variable_of(name: str) -> str:
    """The environment variable with the path of an artifact."""
    return f"MUSTER_ARTIFACT_{name.upper().replace('-', '_')}"


def all_artifacts(task: Task) -> dict[str, Artifact]:
    """A program's artifacts by name. Those of a member are named MEMBER/NAME."""
    found = dict(task.artifacts)
    if any(member.artifacts for member in task.members):
        for owner, member in zip(task.member_names, task.members, strict=True):
            found |= {f"{owner}/{name}": each for name, each in member.artifacts.items()}
    return found


def named_digests(task: Task) -> dict[str, str]:
    """The digests of all that may be a blob, each with its name in messages."""
    return image_digests(task) | file_digests(task)


def image_digests(task: Task) -> dict[str, str]:
    """The blobs of its pushed images, each with its name in messages."""
    names: dict[str, str] = {}
    for image, name in pushed_images(task).items():
        names |= {each: f"layer {at} of {name}" for at, each in enumerate(image.layers, start=1)}
        names[image.id] = f"the configuration of {name}"
    return names


def file_digests(task: Task) -> dict[str, str]:
    """The digests of its artifacts, code and lock, each with its name in messages."""
    names = {task.deps.project: "its code", task.deps.lock: "its lock"} if task.deps else {}
    if task.agent is not None:
        names[task.agent.digest] = "its code"
    names |= {each.digest: f"the artifact {name}" for name, each in all_artifacts(task).items()}
    return {digest: name for digest, name in names.items() if digest}


def needs_preparation(task: Task) -> bool:
    """Whether a host has to fetch or install something before it can run this."""
    return task.deps is not None or bool(task.blobs)


def blobs_of(task: Task, retained: Iterable[Program]) -> dict[str, int]:
    """`Task.blobs` for a declaration. One from `muster export` names the blobs of a retained
    version only by their digests. Errors: UsageError."""
    sizes = dict(task.blobs)
    for program in retained:
        sizes |= program.task.blobs
    for name, artifact in all_artifacts(task).items():
        if artifact.digest not in sizes:
            reason = f"this program has no stored artifact {artifact.digest[:12]}"
            raise UsageError(f"{reason}: name the files of {name} as `artifact`")
    for digest, what in image_digests(task).items():
        if digest not in sizes:
            raise UsageError(f"this program has not stored {what}: upload the image with `push`")
    return {digest: sizes[digest] for digest in sorted(named_digests(task)) if digest in sizes}
