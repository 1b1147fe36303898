"""The stored code of agents. Agents with the same code share it."""

from __future__ import annotations

from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.programs.history import DECLARATIONS
from muster_protocol.programs.records import CODE, DECODERS, HISTORY, PROGRAMS, UNDO


async def delete_unused_code(records: StoredRecords, digests: set[str]) -> None:
    """Delete the code with these digests, unless any version of any agent needs it."""
    if not digests:
        return
    entries = [*await records.list_prefix(PROGRAMS), *await records.list_prefix(UNDO)]
    programs = [DECODERS[PROGRAMS].decode(entry.value) for entry in entries]
    declarations = await records.list_prefix(HISTORY)
    programs += [DECLARATIONS.decode(entry.value).program for entry in declarations]
    needed = {each.task.agent.digest for each in programs if each.task.agent is not None}
    for digest in sorted(digests - needed):
        await records.write(CODE + digest, None)
