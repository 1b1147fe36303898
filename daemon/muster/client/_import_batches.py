"""Divides the lines of an export into the requests of an import."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from muster_protocol.agents.export_lines import agents_in
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.states import PIECE_BYTES_MAX, PIECES_MAX, AgentPiece, pieces_of


def import_batches(lines: Iterable[str | bytes]) -> Iterator[list[AgentPiece]]:
    """At least one batch. None has two pieces of the same agent. Errors: UsageError."""
    batch: list[AgentPiece] = []
    size = 0
    for agent in agents_in(lines):
        for number, piece in enumerate(pieces_of(agent.key, agent.saved, agent.entries)):
            more = len(encode(piece))
            if batch and (number or len(batch) == PIECES_MAX or size + more > PIECE_BYTES_MAX):
                yield batch
                batch = []
                size = 0
            batch.append(piece)
            size += more
    yield batch
