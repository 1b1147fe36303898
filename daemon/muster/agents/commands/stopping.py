"""The time that commands allow an agent to stop."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from muster.control.cli.context import Context


def stop_after_s(context: Context, name: str) -> float:
    """The `--stop-after` of this agent's program; 0 if there is no such program."""
    rows = context.client.programs.list(name.partition("/")[0]).programs
    return max((row.program.task.stop_within_s for row in rows if row.program), default=0.0)
