"""Caches where programs run, as the leader has last reported it."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Final, Protocol

import trio

from muster_protocol.errors import Refused
from muster_protocol.programs.exchange import EXPIRY_TIMEOUT_S, RenewalReply
from muster_protocol.programs.listings import HeldList, Receipt
from muster_protocol.scheduler.names import TTL_S

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster_protocol.scheduler.overview import NamedProgram, Overview

CACHE_TTL_S: Final = 0.5
"""An answer of the leader serves all queries of this time."""

REFRESH_TIMEOUT_S: Final = 0.3
"""A client waits so long for a newer answer if the last one still counts. During an election, none
comes for 1.3 s, and some clients give up after 1 s."""

REPLY_TIMEOUT_S: Final = 3.0
"""It waits so long otherwise. Most clients repeat their query after 5 s."""

BUSY_REFRESH_INTERVAL_S: Final = 5.0
IDLE_REFRESH_INTERVAL_S: Final = 60.0
"""Without queries, a host with a worker asks so often, to have an answer when the leader is lost:
while the store changes, and while it does not."""


class AskLeader(Protocol):
    """`WorkerLink.overview`."""

    async def __call__(
        self, *, names: bool, receipt: Receipt | None, deadline: float
    ) -> Overview: ...


class LatestNames:
    """A part of the component `hosting`."""

    def __init__(self, clock: Clock, ask: AskLeader, leased_session: Callable[[], str]) -> None:
        """`leased_session`: that of this host's worker while it holds its lease; else ""."""
        self._clock = clock
        self._ask = ask
        self._leased_session = leased_session
        self._programs: Mapping[str, NamedProgram] = {}
        self._held = HeldList("")
        self._known_at = -math.inf
        """By the clock that goes on while the host sleeps."""
        self._read_at = -math.inf
        self._earlier_revision = 0
        """Of the list before the last. An instance becomes healthy a little after its commit."""
        self._has_failed = False
        self._wanted = trio.Event()
        self._answered = trio.Event()
        self._receipt_wanted = trio.Event()

    @property
    def is_held(self) -> bool:
        """Whether the last answer counts without a leader."""
        return self._held.stamp is not None and self._held.holder == self._leased_session()

    async def read(self) -> tuple[Mapping[str, NamedProgram], bool]:
        """The programs, and whether no leader answers. Then, unless the answer `is_held`, these are
        only the ones that keep running in a partition."""
        age_s = self._clock.boot() - self._known_at
        if age_s >= CACHE_TTL_S:
            self._wanted.set()
            counts = age_s < EXPIRY_TIMEOUT_S or self.is_held
            if not (self.is_held and self._has_failed):
                with self._clock.move_on_after(REFRESH_TIMEOUT_S if counts else REPLY_TIMEOUT_S):
                    await self._answered.wait()
        self._read_at = self._clock.boot()
        has_no_leader = self._read_at - self._known_at >= EXPIRY_TIMEOUT_S
        if self.is_held or not has_no_leader:
            return self._programs, has_no_leader
        return {name: each for name, each in self._programs.items() if each.may_overlap}, True

    async def confirmed(self) -> Mapping[str, NamedProgram] | None:
        """The programs, for callers that can wait for a slow leader. None if no leader answers."""
        programs, has_no_leader = await self.read()
        if has_no_leader and self.is_held:
            await self._refresh()
            programs, has_no_leader = await self.read()
        return None if has_no_leader else programs

    def renewed(self, reply: RenewalReply) -> None:
        """The leader has answered this host's worker, in a cluster that holds its lists."""
        self._has_failed = False
        is_busy = reply.revision != self._earlier_revision
        interval_s = BUSY_REFRESH_INTERVAL_S if is_busy else IDLE_REFRESH_INTERVAL_S
        if reply.wants_names:
            self._receipt_wanted.set()
        elif self._clock.boot() - self._known_at >= interval_s:
            self._wanted.set()

    async def run(self) -> None:
        """Ask the leader whenever that is wanted, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._acknowledge)
            while True:
                await self._wanted.wait()
                try:
                    await self._fetch()
                    self._has_failed = False
                except Refused:  # without a quorum or a leader, the last answer has to do
                    self._has_failed = True
                self._answered.set()
                self._wanted = trio.Event()
                self._answered = trio.Event()

    async def _acknowledge(self) -> None:
        while True:
            await self._receipt_wanted.wait()
            self._receipt_wanted = trio.Event()
            await self._refresh()
            await self._clock.sleep(max(0.0, self._read_at + TTL_S - self._clock.boot()))
            await self._refresh()

    async def _refresh(self) -> None:
        self._wanted.set()
        await self._answered.wait()

    async def _fetch(self) -> None:
        """Errors: Refused."""
        began = self._clock.boot()
        session = self._leased_session()
        held = self._held if self._held.holder == session else HeldList(session)
        overview = await self._ask(
            names=True,
            receipt=held.receipt(began) if session else None,
            deadline=self._clock.now() + REPLY_TIMEOUT_S,
        )
        if overview.names is None or not held.accepts(overview.stamp):
            return  # an older release leads, or the session has been closed
        self._earlier_revision = held.stamp.revision if held.stamp else 0
        held.applied(overview.stamp, settled_at=self._read_at + TTL_S)
        self._held = held
        self._programs = overview.names
        self._known_at = began
