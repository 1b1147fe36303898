"""Adds to messages about programs how they have ended, with their last lines.

The lines come from the host that has them, at the moment of sending. If it does not answer, the
message says so, and goes out all the same.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster_protocol.agents.log_labels import unlabelled
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import MusterError
from muster_protocol.health.problems import HOST_DOWN_KEYS, LINES_MAX, Notice, ended, program_of
from muster_protocol.programs.conditions import Serving, serves
from muster_protocol.programs.member_jobs import MEMBER_JOBS, RUNS, MemberJob, as_program, jobs_of
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    PROGRAMS,
    Allocation,
    InstanceEnd,
    Program,
    allocation_key,
)
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.instances import has_failed
from muster_protocol.scheduler.stored import items
from muster_protocol.store.commands import Done, Get, Operation, StoreResult
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import LogsWanted

if TYPE_CHECKING:
    from muster.health.ports import HealthContext

READ_TIMEOUT_S: Final = 10.0
"""How long to wait for the lines of all programs in one message."""

Read = Callable[[Operation], StoreResult]


def read_program(read: Read, name: str) -> Program | None:
    """The record of a program, or of the job GROUP/MEMBER. None if it was removed."""
    if "/" in name:
        owner, _, member = name.partition("/")
        group = read_program(read, owner)
        task = jobs_of(group.task).get(member) if group is not None else None
        return as_program(group, task, _read_job(read, name)) if group and task else None
    result = read(Get(PROGRAMS + name))
    entry = result.entry if isinstance(result, Done) else None
    return DECODERS[PROGRAMS].decode(entry.value) if entry is not None else None


def _read_job(read: Read, name: str) -> MemberJob:
    result = read(Get(RUNS + name))
    entry = result.entry if isinstance(result, Done) else None
    return MEMBER_JOBS.decode(entry.value) if entry is not None else MemberJob()


async def with_ends(news: Sequence[Notice], node: HealthContext, read: Read) -> list[Notice]:
    """The same news, with the end of each program that has failed. `read`: from the store."""
    deadline = node.clock.now() + READ_TIMEOUT_S
    return [await _with_end(item, node, read, deadline) for item in news]


def _newest_failure(
    program: Program, allocations: Mapping[str, Allocation]
) -> tuple[str, InstanceEnd] | None:
    """Its slot and its end. One failure of a service does not count, because it may be long ago."""
    failed = [
        (allocation.ended.wall, slot, allocation.ended)
        for slot, allocation in allocations.items()
        if allocation.ended is not None
        and has_failed(program, allocation)
        and (program.task.once or allocation.failures > 1)
    ]
    return max(failed)[1:] if failed else None


async def _with_end(news: Notice, node: HealthContext, read: Read, deadline: float) -> Notice:
    name = program_of(news.problem.key)
    program = read_program(read, name) if name and news.kind != "happened" else None
    # It may also have left the cluster.
    if news.kind == "over" and news.problem.key in HOST_DOWN_KEYS:
        present = [member.name for member in node.members() if member.state is MemberState.ALIVE]
        return replace(news, works=news.problem.node in present)
    if program is None:
        return replace(news, works=not name)
    allocations = {
        entry.key.rpartition("/")[2]: DECODERS[ALLOCATIONS].decode(entry.value)
        for entry in items(read, allocation_key(name, ""))
    }
    since = 0.0
    if "/" in name:
        job = _read_job(read, name)
        allocations = {"0": job.allocation}
        since = job.began_wall
    if news.kind == "over":
        works = serves(node.program_conditions.get(name, Serving())) and all(
            _works(program, allocation, news.problem.since) for allocation in allocations.values()
        )
        return replace(news, works=bool(allocations) and not is_agent(program.task) and works)
    if (failure := _newest_failure(program, allocations)) is None:
        return news  # no host can run it, or the like
    slot, end = failure
    host = node.names().get(NodeId(end.node), end.node[:8])
    code = end.code or 0
    how = end.why or (f"exit code {code}" if code >= 0 else f"killed by signal {-code}")
    lines = list[str]()
    missing = f"{host} does not answer"
    with node.clock.move_on_at(deadline), suppress(MusterError):  # the message says so
        lines = await _last_lines(node, name, slot, end, since)
        missing = ""
    if program.task.units and not lines:  # the journal may have lines that the worker lacks
        journal = " ".join(f"-u {unit}" for unit in program.task.units)
        missing = f"journalctl {journal}, on {host}"
    return replace(news, end=ended(host, how, lines, missing))


def _works(program: Program, allocation: Allocation, since: float) -> bool:
    """Whether a run has ended well since then, or a service runs that nobody has started anew. If
    an operator has stopped or replaced it, nobody knows yet whether it works."""
    if not program.is_wanted:
        return False
    if not program.task.once:
        return bool(allocation.session) and program.declared_wall <= since
    if (
        allocation.ended is None
        or allocation.ended.was_interrupted
        or allocation.ended.wall < since
    ):
        return False
    return not has_failed(program, allocation)


async def _last_lines(
    node: HealthContext, name: str, slot: str, end: InstanceEnd, since: float
) -> list[str]:
    """Errors: as `WorkerLink.logs`."""
    hosting = node.worker_link()
    if hosting is None:
        return []
    # The worker's own notes are among the lines, and perhaps those of the next start.
    name, _, member = name.partition("/")
    prefix = f"{member}: " if member else ""
    request = LogsWanted(name, slot, 5 * LINES_MAX, since, containing=prefix)
    async with aclosing(hosting.logs(NodeId(end.node), request)) as log:
        lines = [line async for line in log if line.epoch == end.epoch and not line.is_note]
    lines = [line for line in lines if line.text.startswith(prefix)]
    return [unlabelled(line).text.removeprefix(prefix) for line in lines[-LINES_MAX:]]
