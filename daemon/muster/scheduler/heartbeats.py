"""Carries the packets of fast failover: for this host's worker, and as the observer of others.

Each packet is handled where it is read, without a task or a queue, because an idle host gets twenty
of them a second. `muster_protocol.programs.failover` has the rules.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

import trio
from msgspec.structs import replace

from muster_protocol.base.wire.heartbeats import (
    Heartbeat,
    HeartbeatAck,
    HeartbeatMessage,
    HeartbeatQuery,
)
from muster_protocol.scheduler.observer import Observer

if TYPE_CHECKING:
    from muster.scheduler.ports import WorkerLinkContext
    from muster_protocol.types import Address, NodeId

VOTERS_CACHE_S: Final = 1.0
"""How long one list of the voters serves all heartbeats."""


class Heartbeats:
    """A part of the component `hosting`."""

    def __init__(self, node: WorkerLinkContext, to_worker: Callable[[HeartbeatAck], None]) -> None:
        self._node = node
        self._clock = node.clock
        self._to_worker = to_worker
        self.observer = Observer(node.me, int.from_bytes(node.entropy.token_bytes(7)))
        self.is_stopping = False
        """If set, the acknowledgements ask the workers to do without this observer."""
        self._voters: dict[NodeId, Address] = {}
        self._voters_at = -math.inf
        self._wait = trio.CancelScope()
        self._wakes_at = math.inf

    def send(self, beat: Heartbeat) -> None:
        """Send a heartbeat of this host's worker to all voters. This node may be the leader, so it
        records the heartbeat, too. It is no observer, because it dies with its host."""
        now = self._clock.now()
        for voter, address in self._other_voters(now).items():
            self._node.channel.send(address, (beat,), voter)
        self.observer.heard(beat, now=now)
        self._wake_if_due()

    def _other_voters(self, now: float) -> dict[NodeId, Address]:
        if now >= self._voters_at + VOTERS_CACHE_S:
            others = self._node.others()
            self._voters = {each.id: each.address for each in others if each.meta.voter}
            self._voters_at = now
        return self._voters

    def _receive(self, sender: NodeId, source: Address, message: HeartbeatMessage) -> None:
        if isinstance(message, HeartbeatAck):
            self._to_worker(message)
        elif (reply := self._handle(message)) is not None:
            self._node.channel.send(source, (reply,), sender)

    def _handle(self, message: HeartbeatMessage) -> HeartbeatMessage | None:
        """Pass a message to the observer. Returns the reply, if there is one."""
        now = self._clock.now()
        if isinstance(message, HeartbeatQuery):
            return self.observer.report(message, now=now)
        scheduler = self._node.scheduler()
        if isinstance(message, Heartbeat):
            ack = self.observer.heard(message, now=now)
            self._wake_if_due()
            wants_renewal = scheduler is not None and scheduler.lacks_renewal(message.session)
            return replace(ack, is_stopping=self.is_stopping, wants_renewal=wants_renewal)
        assert not isinstance(message, HeartbeatAck)
        if self.observer.reported(message, now=now) and scheduler is not None:
            scheduler.wake()
        self._wake_if_due()
        return None

    def _wake_if_due(self) -> None:
        if self.observer.deadline < self._wakes_at:
            self._wait.cancel()

    async def run(self) -> None:
        """Take packets, and send the observer's queries, until cancelled."""
        self._node.channel.on_heartbeat = self._receive
        try:
            while True:
                self._wakes_at = self.observer.deadline
                with self._clock.move_on_at(self._wakes_at) as self._wait:
                    await trio.sleep_forever()
                self._query()
        finally:
            self._node.channel.on_heartbeat = None

    def _query(self) -> None:
        now = self._clock.now()
        if now < self.observer.deadline:
            return
        addresses = {member.id: member.address for member in self._node.members()}
        for observer, query in self.observer.queries(now=now):
            if observer == self._node.me:
                if (report := self._handle(query)) is not None:
                    self._handle(report)
            elif observer in addresses:
                self._node.channel.send(addresses[observer], (query,), observer)
        if (scheduler := self._node.scheduler()) is not None:
            scheduler.wake()  # a session may have become a suspect
