"""The last declarations of a program, for `muster history` and `muster rollback`.

Each declaration that changes something gets the next number. A restart gets none. A rollback adds
no declaration, but puts an earlier one in force again, so a second rollback goes further back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.records import HISTORY, Program, Record, Wall
from muster_protocol.programs.rollouts import Rollout
from muster_protocol.types import UInt

DECLARATIONS_MAX: Final = 5


class Declaration(Record, frozen=True, kw_only=True):
    """One declaration. `replaces`: the number of the one that was in force before; 0 if that is not
    known. The other fields are as in `control.rollouts.DeclarationRow`."""

    program: Program
    wall: Wall
    user: str = ""
    node: str = ""
    changes: tuple[str, ...] = ()
    replaces: UInt = 0
    restored_by: str = ""
    restored_wall: Wall = 0.0


DECLARATIONS: Final[Decoder[Declaration]] = Decoder(Declaration)

History = Mapping[int, Declaration]
"""By number."""


def history_key(name: str, number: int | None = None) -> str:
    """The key of a declaration. Without a number: the beginning of all keys of this program."""
    return f"{HISTORY}{name}/{'' if number is None else number}"


def with_current(history: History, program: Program) -> History:
    """A program from before `ROLLOUTS_SINCE` has no history. It then begins with its record."""
    first = Declaration(program=program, wall=program.declared_wall)
    return dict(sorted({program.number: first, **history}.items()))


def surplus(history: History, program: Program, rollout: Rollout | None) -> list[int]:
    """The declarations that make way for one more. The present one stays, and the good one."""
    good = rollout.good if rollout is not None and rollout.good is not None else program
    others = [number for number in sorted(history) if number not in (program.number, good.number)]
    return others[: max(0, len(history) + 1 - DECLARATIONS_MAX)]


def previous(history: History, program: Program, rollout: Rollout | None) -> int:
    """The declaration to which a rollback returns: the good one, or else the one that was in force
    before, unless it has failed. So never one that a rollback has left. 0 if there is none."""
    verdicts = rollout.verdicts if rollout is not None else {}
    good = rollout.good if rollout is not None else None
    if good is not None and good.number < program.number and good.number in history:
        return good.number
    number = program.number
    while (number := history[number].replaces or number - 1) in history:
        if number not in verdicts or verdicts[number].state == "healthy":
            return number
    return 0
