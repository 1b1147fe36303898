"""Past network partitions and outages, from the events of one node.

A node records when another member fails, when it is back, and whether it ran meanwhile (`events`),
and when it loses the quorum itself. What began within `INCIDENT_WINDOW_S` belongs to one incident:
a partition is noticed within seconds, but not by all at once.

A member that is not back yet is down or partitioned away: nobody can know which.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, Protocol

import msgspec

from muster_protocol.health.observed_changes import CUT_OFF, STARTED, WAS_DOWN

INCIDENT_WINDOW_S: Final = 30.0

BLIP_S: Final = 5.0
"""Each start and each election takes the quorum from a node for a moment. That is no incident."""

PATTERNS: Final = ("member.*", "quorum.*", "link.*", "node.*")
"""The events that `PartitionHistory` needs."""


class PastEvent(Protocol):
    """An event: one of this node's events on disk, or one from a reply of the daemon."""

    @property
    def wall(self) -> float: ...
    @property
    def subject(self) -> str: ...
    @property
    def data(self) -> Mapping[str, object]: ...


class Outage(msgspec.Struct):
    """The time in which a member was missing, or the quorum (`member` is "")."""

    member: str
    began: float
    ended: float | None = None
    cause: str = "unknown"
    """`cut-off`, `down`, `unknown`; `link`: only the direct connection was missing."""
    refused: int = 0


class Incident(msgspec.Struct, frozen=True):
    """One partition or outage, in wall seconds. `ended`: None while it lasts. `cut_off`, `down`,
    `unknown`, `links`: the members by what is known of them; see `Outage`. `refused`: requests
    of clients that this node refused, because it had lost the quorum."""

    began: float
    ended: float | None
    cut_off: tuple[str, ...]
    down: tuple[str, ...]
    unknown: tuple[str, ...]
    links: tuple[str, ...]
    lost_quorum: bool
    refused: int


class PartitionHistory:
    """Finds the incidents in a node's events, which are added oldest first."""

    def __init__(self) -> None:
        self._outages: list[Outage] = []
        self._ongoing: dict[tuple[str, bool], Outage] = {}
        """The ongoing outages, by member, and whether only the link is missing."""

    def add(self, kind: str, event: PastEvent) -> None:
        """Record one event. Others than those of `PATTERNS` change nothing."""
        member = event.subject
        at = event.wall
        if kind == STARTED:
            # This node was down itself, so it cannot know how long the others were missing.
            for absent, is_link in list(self._ongoing):
                self._end(absent, at, is_link=is_link)
        elif kind in ("member.failed", "quorum.lost", "link.lost"):
            is_link = kind == "link.lost"
            if (member, is_link) not in self._ongoing:
                outage = Outage(member, at, cause="link" if is_link else "unknown")
                self._ongoing[member, is_link] = outage
                self._outages.append(outage)
        elif kind == "link.restored":
            self._end(member, at, is_link=True)
        elif kind in ("member.recovered", "quorum.regained"):
            refused = event.data.get("refused")
            self._end(member, at, refused=refused if isinstance(refused, int) else 0)
        elif kind in (CUT_OFF, WAS_DOWN):
            # The member is back, and its packets show whether its daemon ran during its absence.
            for outage in reversed(self._outages):
                if outage.member == member and outage.cause != "link":
                    outage.cause = "cut-off" if kind == CUT_OFF else "down"
                    break

    def _end(self, member: str, at: float, *, is_link: bool = False, refused: int = 0) -> None:
        if (outage := self._ongoing.pop((member, is_link), None)) is not None:
            outage.ended = at
            outage.refused = refused

    def incidents(self) -> list[Incident]:
        """All incidents, oldest first."""
        groups: list[list[Outage]] = []
        for outage in self._outages:
            if not groups or outage.began - groups[-1][0].began > INCIDENT_WINDOW_S:
                groups.append([])
            groups[-1].append(outage)
        return [incident for incident in map(_incident, groups) if not _is_blip(incident)]


def _incident(group: list[Outage]) -> Incident:
    def members_with(cause: str) -> tuple[str, ...]:
        return tuple(
            sorted({outage.member for outage in group if outage.member and outage.cause == cause})
        )

    ends = [outage.ended for outage in group]
    return Incident(
        began=group[0].began,
        ended=None if None in ends else max(_known(ends)),
        cut_off=members_with("cut-off"),
        down=members_with("down"),
        unknown=members_with("unknown"),
        links=members_with("link"),
        lost_quorum=any(not outage.member for outage in group),
        refused=sum(outage.refused for outage in group),
    )


def _is_blip(incident: Incident) -> bool:
    is_short = incident.ended is not None and incident.ended - incident.began < BLIP_S
    missing = (*incident.cut_off, *incident.down, *incident.unknown, *incident.links)
    return is_short and not missing and not incident.refused


def _known(ends: Iterable[float | None]) -> list[float]:
    return [end for end in ends if end is not None]
