"""Turn a node's notices, signals and observed changes into events.

Notices come from the node's log and signals from its bus. Periodic checks of the node find
changes that neither reports (`muster_protocol.health.observed_changes`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from muster.health.events.event_store import EventStore
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.health.event_rules import NOTICES, of_notice, of_signal
from muster_protocol.health.observed_changes import (
    ChangeDetector,
    NodeState,
    returned,
    started,
    stopped,
)

if TYPE_CHECKING:
    from muster_protocol.effects import Notify
    from muster_protocol.health.events import Draft
    from muster_protocol.membership.member import MemberView
    from muster_protocol.signals.signal import Signal
    from muster_protocol.types import NodeId

FAILED: Final = "cluster.node.failed"


class EventDetector(msgspec.Struct, eq=False):
    """Detects the events of one run of a node. `members` returns the present gossip view,
    `boot_of` the boot id in a member's packets."""

    event_store: EventStore
    members: Callable[[], Sequence[MemberView]]
    boot_of: Callable[[NodeId], bytes]
    _failed: dict[str, tuple[bytes, float]] = {}
    """The failed members: their boot id, and since when they are missing."""
    _changes: ChangeDetector = msgspec.field(default_factory=ChangeDetector)
    _me: str = ""

    def began(self, *, me: str, build: str, cluster: str, ancestors: Sequence[str]) -> None:
        """Record the node's start. The events of earlier runs show how the last run ended."""
        self._me = me
        before = list(self.event_store.events())[::-1]
        for draft in started(before, build=build, cluster=cluster, ancestors=ancestors):
            self.event_store.record(draft)

    def ended(self, *, is_leaving: bool) -> None:
        """Record that the node stops gracefully."""
        self.event_store.record(stopped(is_leaving=is_leaving))

    def notice(self, notice: Notify) -> None:
        """Record a notice as an event, if it is one."""
        if notice.event in NOTICES:
            draft = of_notice(notice.event, notice.fields, self.name_of)
            if draft is not None:
                self.event_store.record(draft)

    def signal(self, signal: Signal) -> bool:
        """Record a signal as an event, if it is one. Attach this to the bus as a sink."""
        origin = signal.source.partition("/")[0]
        draft = of_signal(signal.type, signal.data, self.name_of, origin=origin, me=self._me)
        if draft is not None:
            self.event_store.record(draft)
        if signal.type == FAILED and (member := self._member(signal.data["node"])) is not None:
            self._failed[member.id] = self.boot_of(member.id), member.since
        return True

    def compare(self, state: NodeState) -> None:
        """Record what has changed since the last call."""
        for draft in (*self._changes.handle(state, self), *self._returned()):
            self.event_store.record(draft)

    def _returned(self) -> Iterator[Draft]:
        """The events of members that had failed and are alive again."""
        for node, (boot, since) in list(self._failed.items()):
            member = self._member(node)
            if member is None or member.state in (MemberState.STOPPED, MemberState.LEFT):
                del self._failed[node]  # it was stopped or removed on purpose, and did not return
            elif member.state is MemberState.ALIVE and (member.last_seen or 0.0) > member.since:
                del self._failed[node]
                was_running = boot == self.boot_of(member.id)
                yield returned(member.name, was_running=was_running, away_s=member.since - since)

    # --- what is known about members --------------------------------------------------------

    def name_of(self, node: str) -> str:
        member = self._member(node)
        return member.name if member is not None and member.name else node

    def state_of(self, node: str) -> str:
        member = self._member(node)
        return member.state.name.lower() if member is not None else "unknown"

    def _member(self, node: str) -> MemberView | None:
        return next((member for member in self.members() if member.id == node), None)
