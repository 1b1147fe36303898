"""The moves of programs and agents, as `muster moves` shows them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from muster_protocol.control import programs as p
from muster_protocol.programs.reasons import Cause, Reason, cause_of

if TYPE_CHECKING:
    from collections.abc import Mapping

    from muster.scheduler.move_history import Migrations, Moved, Moving


def moves_result(state: Migrations, waiting: Mapping[str, Reason], name: str) -> p.MovesResult:
    """The moves that this node knows, and the programs that cannot leave their host. `name`: only
    this program; "" for all."""
    rows = [_row(move, "starting" if move.to else "leaving") for move in state.active]
    for move in reversed(state.history):
        row = _row(move, "moved" if move.to else "stayed", move.took_s)
        rows.append(replace(row, lost_since=move.lost_since, lost_until=move.lost_until))
    waiting = {program: reason for program, reason in waiting.items() if name in ("", program)}
    return p.MovesResult(
        moves=[row for row in rows if name in ("", row.name)],
        waiting={program: str(reason) for program, reason in waiting.items()},
        waiting_causes={program: cause_of(reason) for program, reason in waiting.items()},
    )


def _row(move: Moving | Moved, state: str, took_s: float | None = None) -> p.MoveRow:
    return p.MoveRow(
        name=move.name,
        copy=move.slot,
        state=state,
        node=move.node,
        to=move.to,
        why=move.why,
        cause=Cause(move.reason_code) if move.why else None,
        wall=move.wall,
        took_s=took_s,
    )
