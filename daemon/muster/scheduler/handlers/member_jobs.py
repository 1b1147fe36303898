"""`muster start`, `stop`, `hold` and `resume` for a member with a schedule."""

from __future__ import annotations

from collections.abc import Callable

from muster.store.handlers.stored_records import NEW, StoredRecords
from muster_protocol.errors import Refused
from muster_protocol.programs.member_jobs import (
    MEMBER_JOBS,
    RUNS,
    MemberJob,
    as_program,
    with_wishes,
)
from muster_protocol.programs.members import find_member
from muster_protocol.programs.records import DECODERS, PROGRAMS, Program, record_bytes
from muster_protocol.scheduler.stored import no_program


async def read_job(records: StoredRecords, path: str) -> tuple[int, MemberJob]:
    """The record of GROUP/MEMBER with its revision. The leader may not have made it yet."""
    entry = await records.read(RUNS + path)
    return (entry.revision, MEMBER_JOBS.decode(entry.value)) if entry else (NEW, MemberJob())


async def change_job(
    records: StoredRecords, path: str, change: Callable[[Program], Program]
) -> None:
    """Change GROUP/MEMBER like a job of its own. Errors: Refused, UsageError."""
    name, _, member = path.partition("/")
    entry = await records.read(PROGRAMS + name)
    if entry is None:
        raise no_program(name)
    group: Program = DECODERS[PROGRAMS].decode(entry.value)
    task = find_member(name, group.task, member)
    if task.schedule is None:
        raise Refused("not-found", f"{path} has no `cron`: it starts and stops with {name}")
    if not group.is_wanted:
        raise Refused("conflict", f"{name} is stopped: muster start {name}")
    while True:  # again if the leader was faster
        revision, before = await read_job(records, path)
        after = with_wishes(before, change(as_program(group, task, before)))
        if await records.write(RUNS + path, record_bytes(after), expected=revision):
            return
