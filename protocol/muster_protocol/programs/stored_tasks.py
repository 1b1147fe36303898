"""The record of a removal, reset, rollback or import that the cluster has yet to finish."""

from __future__ import annotations

from typing import Final, Literal

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.records import Program, Record


class StoredTask(Record, frozen=True, kw_only=True):
    """`then`: the program's record at the end; None for a removal. `has_shards`: the removed
    program can save new agents until it has ended. `code`: the digests that may become unused.
    `agent`: the full name of the one that an import replaces (`staging`)."""

    kind: Literal["removal", "reset", "rollback", "import"]
    then: Program | None = None
    has_shards: bool = False
    code: tuple[str, ...] = ()
    agent: str = ""


STORED_TASKS: Final[Decoder[StoredTask]] = Decoder(StoredTask)
