"""The last declarations of a program, for `muster history` and `muster rollback`.

Each declaration that changes something gets the next number. A restart gets none. A rollback adds
no declaration, but puts an earlier one in force again, so a second rollback goes further back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.errors import UsageError
from muster_protocol.programs.overlap import starting_first
from muster_protocol.programs.records import HISTORY, Program, Record, Wall
from muster_protocol.programs.rollouts import Rollout
from muster_protocol.programs.rules.storage import with_storage_of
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
    """A program older than `features.ROLLOUTS` has no history. It begins with its record."""
    first = Declaration(program=program, wall=program.declared_wall)
    return dict(sorted({program.number: first, **history}.items()))


def surplus(history: History, program: Program, rollout: Rollout | None) -> list[int]:
    """The declarations that make way for one more. The present one stays, the good one, and the
    newest healthy one. Of several that were rolled back, the earlier ones go first: the retries of
    one bad release must not push out the versions that have worked."""
    good = rollout.good if rollout is not None and rollout.good is not None else program
    verdicts = rollout.verdicts if rollout is not None else {}
    healthy = [each for each in history if each in verdicts and verdicts[each].state == "healthy"]
    kept = program.number, good.number, max(healthy, default=0)
    others = [number for number in sorted(history) if number not in kept]
    undone = [each for each in others if each in verdicts and verdicts[each].state == "rolled-back"]
    others.sort(key=lambda number: number not in undone[:-1])
    return others[: max(0, len(history) + 1 - DECLARATIONS_MAX)]


def with_volume_of(program: Program, earlier: Program) -> Program:
    """An earlier declaration, with the directories that were appended to the volume since. Errors:
    UsageError if it had another volume, or none."""
    earlier = with_storage_of(program, earlier)
    had = earlier.task.volume
    has = program.task.volume
    if had[: len(has)] == has:
        return earlier
    if not had or has[: len(had)] != had:
        options = " ".join(f"--data {directory}" for directory in has)
        raise UsageError(
            f"version {earlier.number} lacks the present volume: to keep these data, deploy that "
            f"version again with muster run --replace {options}"
        )
    return replace(earlier, task=replace(earlier.task, more_data=program.task.more_data))


def is_good(declaration: Declaration, rollout: Rollout | None) -> bool:
    """Whether a rollback may choose this declaration: it has passed its trial, or it never had one,
    like a job or a program from before `features.ROLLOUTS`."""
    program = declaration.program
    verdict = rollout.verdicts.get(program.number) if rollout is not None else None
    if verdict is not None:
        return verdict.state == "healthy"
    predates_history = program.number == 1 and not declaration.user
    return predates_history or not program.has_trial


def previous(history: History, program: Program, rollout: Rollout | None) -> int:
    """The declaration to which a rollback returns: the last good one that was in force before the
    present one. This skips those that an earlier rollback has left. 0 if there is none."""
    good = rollout.good if rollout is not None else None
    # With `start-first`, the good version may have served without passing (`Rollout.serving`).
    if good is not None and good.number < program.number and good.number in history:
        has_passed = not starting_first(good.task) or is_good(history[good.number], rollout)
        if has_passed:
            return good.number
    number = program.number
    while True:
        replaced = history[number].replaces or number - 1
        # After many failed deployments, the history has a gap above the last good one.
        number = max((each for each in history if each <= replaced), default=0)
        if not number or is_good(history[number], rollout):
            return number
