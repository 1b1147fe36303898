"""The rules for artifacts."""

from __future__ import annotations

import re
from collections.abc import Sequence

from muster_protocol.programs.artifacts import ARTIFACTS_MAX, BLOBS_MAX, named_digests, variable_of
from muster_protocol.programs.records import Task
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason, repeated
from muster_protocol.programs.workloads import has_own_process


def why_no_artifacts(task: Task) -> str:
    """Why a program or one of its members cannot have its artifacts."""
    if sum(len(each.artifacts) for each in (task, *task.members)) > ARTIFACTS_MAX:
        return f"a program has at most {ARTIFACTS_MAX} artifacts: put some into one directory"
    if (count := len(named_digests(task))) > BLOBS_MAX:
        limit = f"a program has at most {BLOBS_MAX} pushed images, layers and artifacts"
        return f"{limit}, not {count}: let its images share a base, or join their layers"
    of_members = (_why_not(each, list(task.artifacts)) for each in task.members)
    return _why_not(task, []) or first_reason(of_members)


def why_no_names(names: Sequence[str]) -> str:
    """Why one process cannot have artifacts with these names."""
    for name in names:
        if re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,62}", name) is None:
            return f"{name!r} is no name for an artifact: use up to 63 letters, digits, _ and -"
    twice = repeated([variable_of(name) for name in names])
    return f"two artifacts would set {twice}: rename one, or leave it out" if twice else ""


def _why_not(task: Task, of_group: list[str]) -> str:
    names = [*of_group, *task.artifacts]
    variable = first_reason(each for each in map(variable_of, names) if each in task.environment)
    has_no_process = not has_own_process(task)
    artifacts = task.artifacts.values()
    return first_broken(
        (
            artifacts and has_no_process,
            "only a command, a container or an agent gets an `artifact`",
        ),
        broken_if(why_no_names(names)),
        (variable, f"`artifact` sets {variable}: leave that out of `env`"),
        (not all(each.digest for each in artifacts), "an artifact needs its `digest`"),
        (
            any(re.search(r"[/\0]|^\.\.?\Z", each.file) for each in artifacts),
            "the `file` of an artifact is a name without a directory",
        ),
    )
