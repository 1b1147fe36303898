"""The stored code and locks of programs. Programs with the same file share it."""

from __future__ import annotations

from muster.agents.stored.access import AgentStore
from muster_protocol.programs.dependencies import stored_files
from muster_protocol.programs.history import DECLARATIONS
from muster_protocol.programs.records import DECODERS, HISTORY, PROGRAMS, UNDO


async def unused_code(store: AgentStore, digests: set[str]) -> list[str]:
    """Those of these digests that no version of any program needs."""
    if not digests:
        return []
    entries = (*(await store.listing(PROGRAMS)).entries, *(await store.listing(UNDO)).entries)
    programs = [DECODERS[PROGRAMS].decode(entry.value) for entry in entries]
    declarations = await store.listing(HISTORY)
    programs += [DECLARATIONS.decode(entry.value).program for entry in declarations.entries]
    return sorted(digests - {digest for each in programs for digest in stored_files(each.task)})
