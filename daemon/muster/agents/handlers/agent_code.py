"""The stored code and locks of programs. Programs with the same file share it."""

from __future__ import annotations

from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.programs.dependencies import stored_files
from muster_protocol.programs.history import DECLARATIONS
from muster_protocol.programs.records import CODE, DECODERS, HISTORY, PROGRAMS, UNDO


async def delete_unused_code(records: StoredRecords, digests: set[str]) -> None:
    """Delete the code with these digests, unless any version of any program needs it."""
    if not digests:
        return
    entries = [*await records.list_prefix(PROGRAMS), *await records.list_prefix(UNDO)]
    programs = [DECODERS[PROGRAMS].decode(entry.value) for entry in entries]
    declarations = await records.list_prefix(HISTORY)
    programs += [DECLARATIONS.decode(entry.value).program for entry in declarations]
    needed = {digest for each in programs for digest in stored_files(each.task)}
    for digest in sorted(digests - needed):
        await records.write(CODE + digest, None)
