"""Checks a change of a program against its caller's rights. `programs.releases` has the rules."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster.access.users import rights_of_user
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.access.table import ACCESS, TABLES, AccessTable
from muster_protocol.errors import Refused
from muster_protocol.programs import releases
from muster_protocol.programs.dependencies import stored_files, with_digests
from muster_protocol.programs.records import DECODERS, PROGRAMS

if TYPE_CHECKING:
    from muster.control.requests import Caller
    from muster.store.access import StoreAccess
    from muster_protocol.control.programs import PutParams
    from muster_protocol.programs.records import Program, Task


async def permitted(
    node: StoreAccess,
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


async def _check_users(node: StoreAccess, caller: Caller, task: Task) -> None:
    """Errors: Refused if the task's user may deploy more than the caller, as root may, or owns
    another program's secrets. This knows only the users of this host."""
    worker = node.config.worker
    if worker.data_below and os.geteuid() != 0:
        return  # a test cluster without root has only the daemon's user
    default_user = next(iter(worker.users), "")
    records = StoredRecords(node)
    entry = await records.read(ACCESS)
    table = TABLES.decode(entry.value) if entry is not None else AccessTable()
    for named in releases.host_users(task):
        user = named or default_user
        for grant in (await rights_of_user(node, table, user)).grants:
            if grant.includes("deploy") and not caller.rights.includes(grant):
                action = f"change a program that runs as {user}, who has the role {grant}"
                raise releases.beyond_release(caller.rights, action, who=caller.who)
    programs = {
        item.key.removeprefix(PROGRAMS): DECODERS[PROGRAMS].decode(item.value)
        for item in await records.list_prefix(PROGRAMS)
    }
    releases.check_neighbours(
        caller.rights, task, programs, default_user=default_user, who=caller.who
    )
