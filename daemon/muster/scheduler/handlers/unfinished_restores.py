"""Marks a program until `muster restore --only` has brought back all of its data.

The marker names the program's version, so it never applies to a later program with the same name.
"""

from __future__ import annotations

from typing import Final

from muster.agents.stored.access import AgentStore
from muster.agents.stored.tasks import end_import
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.errors import Refused
from muster_protocol.programs.records import Program
from muster_protocol.programs.removal import removal_warning
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store.deletions import TASKS

RESTORING: Final = "\0restoring/"


def marker(program: Program, backup: str = "") -> bytes:
    """The value of a program's marker. Without the id of a backup, it is the value's prefix."""
    return f"{program.version} {backup}".encode()


async def refuse_unfinished_restore(
    records: StoredRecords, name: str, program: Program | None
) -> None:
    """Call this before a program is started or changed. Errors: Refused if it has only a part of
    its data, which is also the case during a reset. An import is brought to its end instead."""
    if program is None or program.is_wanted:
        return
    if program.keyed:
        await end_import(AgentStore(records.execute), name)
    task = await records.read(TASKS + name)
    if task is not None and STORED_TASKS.decode(task.value).kind == "reset":
        raise Refused("conflict", f"the reset of {name} is under way, and starts it at its end")
    entry = await records.read(RESTORING + name)
    if entry is not None and entry.value.startswith(marker(program)):
        fix = (
            f"unless muster restore --only still runs, repeat it, or give up with muster rm {name}"
            f"{removal_warning(program)}"
        )
        raise Refused("conflict", f"the restore of {name} is unfinished: {fix}")
