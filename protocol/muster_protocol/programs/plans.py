"""The plan of a change: what it predicts, and the declaration on which it is based.

A change that was planned against one declaration must not replace another. A command reads a
program, and later changes it: after a build, an upload or the user's answer. Its request names what
it has read, and the daemon compares that with the record which its transaction replaces. The
record's revision would not do: the leader also writes it, to pin an image.
"""

from __future__ import annotations

from typing import Literal

from muster_protocol.errors import Refused
from muster_protocol.programs.records import PlanBasis, Program, Record

Course = Literal["unaffected", "overlap", "rolling", "members", "restart", "snapshot"]


class Notice(Record, frozen=True, kw_only=True):
    """The effect of a release on a running service.

    `course`: unaffected (no server is replaced), overlap (the new version starts first), rolling
    (one instance at a time), members (the `stopping` ones stop first), restart, or snapshot (a
    restart that waits for a snapshot). The last three mean a pause. `rolls_data_back`: a failure
    returns the volume to that snapshot; None without a volume. `could_start_first`: with that
    option on these members, such a release would need no pause. "" stands for a single container.
    """

    course: Course
    has_pause: bool
    stopping: tuple[str, ...] = ()
    rolls_data_back: bool | None = None
    could_start_first: tuple[str, ...] = ()


def basis_of(program: Program | None) -> PlanBasis:
    if program is None:
        return PlanBasis()
    return PlanBasis(program.number, program.version, program.is_wanted)


def check_basis(name: str, expected: PlanBasis | None, program: Program | None) -> None:
    """Errors: Refused if the program is no longer the expected one. None expects any."""
    if expected is None or expected == basis_of(program):
        return
    if program is None:
        what = "was removed"
    elif not expected.number:
        what = "was created"
    elif program.number != expected.number:
        what = f"went from version {expected.number} to {program.number}"
    else:
        what = "was restarted or declared again" if program.is_wanted else "was stopped"
    raise Refused(
        "conflict", f"{name} {what} while this command ran, and stays so: repeat the command"
    )
