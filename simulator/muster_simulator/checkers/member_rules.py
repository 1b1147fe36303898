"""What must always hold for the members: how they see each other, and what they do with gossip
updates.

**Views.** Check the members' views of each other.

* **Incarnations** of a member never fall, as seen by one observer within its process.
* **No resurrection**: if an observer saw a member failed, stopped or left at an incarnation, it
  may see it alive only at a higher one, which only the member itself can make.
* **Input before timers**: a node must not accuse another of silence while it has unread input,
  which may contain the reply. This is the driver's promise, and a late event loop breaks it
  first.
* **Convergence**: after the faults have ended, all members see exactly the running ones as alive.

During faults, accuracy is not required (that no running and reachable member is failed), because
members *must* fail one that is isolated. The experiments count false failures.

**Gossip updates.** Check how a member processes updates about others and itself.

* **Hearsay**: after a member has handled an update, its record of the subject must not be older
  than the update: at least the same incarnation, and then at least the same state. The exception
  is that a failure may first become a suspicion. The subject itself must refute it with a higher
  incarnation.
* **Suspicion**: a member may be declared failed only after it was suspected at that incarnation
  for at least half of the shortest suspicion (see `UpdateHandler` on premature failures). A running
  timer that is carried over to a higher incarnation breaks this rule; kinship and DAOS both had
  that bug.

Both hold at any time and under all faults, as long as Lifeguard's suspicion is switched on.
"""

from __future__ import annotations

from collections.abc import Hashable, Mapping

from muster_protocol.base.wire.membership import MemberState
from muster_protocol.membership.member import Member
from muster_simulator.checkers.violated import Violated

ALIVE = "alive"
SUSPECT = "suspect"


class MembershipViews:
    """Everything that each process of each observer has seen."""

    def __init__(self) -> None:
        self._seen: dict[tuple[Hashable, str], tuple[int, str]] = {}

    def sees(
        self, observer: str, run_id: Hashable, member: str, incarnation: int, state: str
    ) -> None:
        """Check what `observer` sees of `member` now. `run_id`: the id of the observer's present
        process.
        Errors: Violated."""
        before = self._seen.get((run_id, member))
        self._seen[run_id, member] = (incarnation, state)
        if before is None:
            return
        if incarnation < before[0]:
            raise Violated(
                "incarnations",
                f"{observer} saw {member} at incarnation {before[0]}, then at {incarnation}",
            )
        was_gone = before[1] not in (ALIVE, SUSPECT)
        if was_gone and state in (ALIVE, SUSPECT) and incarnation == before[0]:
            raise Violated(
                "no resurrection",
                f"{observer} saw {member} {before[1]} and then {state}, both at {incarnation}",
            )


def accused_with_input_unread(observer: str, member: str, unread: int) -> None:
    """`unread`: packets that `observer` could have read when it accused. Errors: Violated."""
    if unread:
        raise Violated(
            "input before timers", f"{observer} accused {member} with {unread} packets unread"
        )


def converged(views: Mapping[str, Mapping[str, str]]) -> list[str]:
    """`views`: observer -> member -> state, for all running members. Returns the differences, one
    line each."""
    missing = [
        f"{observer} sees {member} {states.get(member, 'not at all')}"
        for observer, states in views.items()
        for member in views
        if states.get(member) != ALIVE
    ]
    ghosts = [
        f"{observer} sees {member} {state}, and there is no such node"
        for observer, states in views.items()
        for member, state in states.items()
        if member not in views and state in (ALIVE, SUSPECT)
    ]
    return missing + ghosts


ROUNDING_S = 1e-6


class Hearsay:
    """Compares each update with the record afterwards."""

    def heard_of_another(
        self, observer: str, believed: Member, incarnation: int, state: MemberState
    ) -> None:
        """`believed`: the subject's record after the update. Errors: Violated."""
        least = MemberState.SUSPECT if state is MemberState.FAILED else state
        if (believed.incarnation, believed.state) < (incarnation, least):
            raise Violated(
                "hearsay",
                f"{observer} heard {_describe(incarnation, state)} of {believed.name}, and "
                f"holds on to {_describe(believed.incarnation, believed.state)}",
            )

    def heard_of_itself(self, me: Member, incarnation: int, state: MemberState) -> None:
        """`me`: the subject's own record after the update. Errors: Violated."""
        is_refuted = me.incarnation > incarnation or me.state >= state
        if me.incarnation < incarnation or not is_refuted:
            raise Violated(
                "hearsay",
                f"{me.name} heard {_describe(incarnation, state)} of itself, and says "
                f"{_describe(me.incarnation, me.state)}",
            )


class SuspicionTimes:
    """The start of every suspicion, by process, member and incarnation."""

    def __init__(self, *, shortest_s: float) -> None:
        """`shortest_s`: the shortest time that any suspicion may last."""
        self._least_s = shortest_s / 2 - ROUNDING_S
        self._since: dict[tuple[Hashable, str], tuple[int, float]] = {}

    def suspected(self, run_id: Hashable, member: str, incarnation: int, at: float) -> None:
        """A suspicion began. One of the same incarnation just goes on."""
        suspicion = self._since.get((run_id, member))
        if suspicion is None or suspicion[0] != incarnation:
            self._since[run_id, member] = (incarnation, at)

    def cleared(self, run_id: Hashable, member: str) -> None:
        """The suspicion was refuted, or the member is gone."""
        self._since.pop((run_id, member), None)

    def failed(
        self, observer: str, run_id: Hashable, member: str, incarnation: int, at: float
    ) -> None:
        """A present member was declared failed. Errors: Violated."""
        suspicion = self._since.pop((run_id, member), None)
        if suspicion is None or suspicion[0] != incarnation:
            raise Violated(
                "suspicion", f"{observer} failed {member} at {incarnation} without a suspicion"
            )
        if at - suspicion[1] < self._least_s:
            raise Violated(
                "suspicion",
                f"{observer} failed {member} at {incarnation} {at - suspicion[1]:.3f} s after the "
                f"suspicion began, and at least {self._least_s:.3f} s are due",
            )


def _describe(incarnation: int, state: MemberState) -> str:
    return f"{state.name.lower()} at {incarnation}"
