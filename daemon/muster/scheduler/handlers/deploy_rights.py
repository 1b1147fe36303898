"""Checks a change of a program against its caller's rights. `programs.releases` has the rules."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster.access.users import rights_of_user, users_of_units
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.access.table import ACCESS, TABLES, AccessTable
from muster_protocol.errors import Refused
from muster_protocol.programs import releases
from muster_protocol.programs.dependencies import stored_files, with_digests
from muster_protocol.programs.records import ALLOCATIONS, DECODERS, PROGRAMS

if TYPE_CHECKING:
    from muster.control.requests import Caller
    from muster.scheduler.handlers.ports import ProgramHandlerContext
    from muster_protocol.control.programs import PutParams
    from muster_protocol.programs.records import Program, Task


async def permitted(
    node: ProgramHandlerContext,
    caller: Caller,
    before: Program | None,
    after: Program,
    *,
    has_new_files: bool,
) -> Program:
    """`after`, with `Task.not_as_root` as it is to be stored. That flag alone is no change: it
    stays as long as the task does. Errors: Refused."""
    rights = caller.rights
    is_limited = not rights.has_everywhere("deploy")
    if is_limited:
        after = releases.released(rights, before, after, who=caller.who)
    releases.check_grants(rights, before, after, who=caller.who)
    plain = releases.not_as_root(after.task, is_set=False)
    if before is not None and plain == releases.not_as_root(before.task, is_set=False):
        after = replace(after, task=before.task)
        if not has_new_files:
            return after
    if not is_limited:
        return after
    releases.check_unprivileged(rights, after.task, who=caller.who)
    await _check_users(node, caller, after.task)
    return replace(after, task=releases.not_as_root(after.task))


def check_fallbacks(caller: Caller, after: Program, fallbacks: list[Program]) -> None:
    """Errors: Refused if the failure of a limited `deploy` would undo an administrator's change,
    such as that to a user without privileges."""
    for earlier in () if caller.rights.has_everywhere("deploy") else fallbacks:
        try:
            releases.released(caller.rights, after, earlier, who=caller.who)
        except Refused:
            action = f"risk a rollback to version {earlier.number}, which has other options "
            action += "(an administrator first deploys a version that works)"
            raise releases.beyond_release(caller.rights, action, who=caller.who) from None


def check_code(caller: Caller, before: Program | None, params: PutParams) -> None:
    """Errors: Refused if a limited `deploy` names stored code in place of sending it. That may be
    another program's."""
    if caller.rights.has_everywhere("deploy"):
        return
    task = with_digests(params.program.task, code=params.code, lock=params.lock)
    files = stored_files(task, code=params.code, lock=params.lock)
    present = stored_files(before.task) if before is not None else {}
    if any(not content and digest not in present for digest, content in files.items()):
        raise releases.beyond_release(caller.rights, "name code by its digest", who=caller.who)


async def _check_users(node: ProgramHandlerContext, caller: Caller, task: Task) -> None:
    """Errors: Refused if the task's user may deploy more than the caller, as root may, or owns
    another program's secrets. This knows only the users of this host."""
    worker = node.config.worker
    if worker.data_below and os.geteuid() != 0:
        return  # a test cluster without root has only the daemon's user
    if not any(True for _ in releases.host_users(task)):
        return
    records = StoredRecords(node)
    entry = await records.read(ACCESS)
    table = TABLES.decode(entry.value) if entry is not None else AccessTable()
    running = await _running_versions(node, records)
    tasks = [program.task for _, program in running if releases.has_valuables(program.task)]
    users = releases.Users(
        default=next(iter(worker.users), ""),
        of_units=await users_of_units(node, [unit for each in tasks for unit in each.units]),
    )
    for user in releases.reached_users(caller.rights, task, running, users, who=caller.who):
        if grant := releases.exceeding(caller.rights, await rights_of_user(node, table, user)):
            how = "runs" if user in users.of(task) else "shares a user with a group that also runs"
            action = f"change a program that {how} as {user}, who has the role {grant}"
            raise releases.beyond_release(caller.rights, action, who=caller.who)


async def _running_versions(
    node: ProgramHandlerContext, records: StoredRecords
) -> list[tuple[str, Program]]:
    """All programs with their names, and the earlier versions that still have instances."""
    programs: dict[str, Program] = {
        item.key.removeprefix(PROGRAMS): DECODERS[PROGRAMS].decode(item.value)
        for item in await records.list_prefix(PROGRAMS)
    }
    outdated: dict[str, None] = {}
    for item in await records.list_prefix(ALLOCATIONS):
        name = item.key.removeprefix(ALLOCATIONS).partition("/")[0]
        allocation = DECODERS[ALLOCATIONS].decode(item.value)
        if allocation.session and name in programs and allocation.version != programs[name].version:
            outdated[name] = None
    running = list(programs.items())
    for name in outdated:
        versions = Versions(node, records, name)
        await versions.read()
        in_use = {allocation.version for allocation in versions.allocations if allocation.session}
        for version in sorted(in_use - {programs[name].version}):
            running += [(name, each) for each in _declared_as(versions, version)]
    return running


def _declared_as(versions: Versions, version: int) -> list[Program]:
    """The declarations that an instance of this version may run. The history does not say which
    version a rollback gave to a declaration, so each restored one counts."""
    rollout = versions.rollout
    if rollout is not None and rollout.good is not None and version in rollout.good_versions:
        return [rollout.good]
    earlier = [each for each in versions.history.values() if each.program.version <= version]
    return [each.program for each in earlier if each is earlier[-1] or each.restored_by]
