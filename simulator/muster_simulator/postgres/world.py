"""The state of a simulated database: its keys, and each host's data and processes."""

from __future__ import annotations

import dataclasses
import heapq
import itertools
import json
import math
import random
from collections.abc import Callable
from typing import Final, Literal

from muster_protocol.programs.postgres.generations import CONFIG_KEY, Report
from muster_protocol.programs.postgres.listing import Listing, Timing
from muster_simulator.checkers.violated import Violated

TTL_S: Final = 20
TIMING: Final = Timing(ttl=TTL_S, loop_wait=2, retry_timeout=5)
GENERATION: Final = "g"


@dataclasses.dataclass
class Data:
    """A data directory. Its roles are replicated, so the world has them."""

    position: int = 1
    stamp: int = 0
    was_primary: bool = False
    """It needs a rewind before it can follow another primary."""
    is_damaged: bool = False
    lacks_wal: bool = False


@dataclasses.dataclass
class Host:
    """PostgreSQL on one host, and the faults of that host."""

    name: str
    data: Data | None
    state: Literal["down", "copying", "recovering", "ready", "stopping"] = "down"
    until: float = 0.0
    """The end of a copy, a recovery or a shutdown."""
    is_primary: bool = False
    is_streaming: bool = False
    slots: set[str] = dataclasses.field(default_factory=set)
    checkpoint_at: float = -math.inf
    holds_address: bool = False
    clones: int = 0
    asides: int = 0
    """These two count since it has last streamed."""
    was_killed_in_shutdown: bool = False

    cut_since: float | None = None
    """Since when its daemon does not answer."""
    hangs: bool = False
    is_full: bool = False
    is_locked: bool = False
    """It has started with a setting that fails each session, also Patroni's."""
    has_bad_setting: bool = False
    is_rejected: bool = False
    """The primary refuses its replication login, for a reason that muster cannot repair."""
    is_cursed: bool = False
    """It does not stream, for a reason that no check finds and no clone cures."""
    recovery_s: float = 1.0
    shutdown_s: float = 1.0
    exit_s: float = 0.0
    """How long its processes need to end after SIGKILL."""

    @property
    def serves_as_primary(self) -> bool:
        return self.is_primary and self.state == "ready" and not self.hangs

    def reach_daemon(self) -> None:
        self.cut_since = None

    def end_postgres(self) -> None:
        self.was_killed_in_shutdown |= self.state == "stopping"
        self.state = "down"
        self.is_primary = self.is_streaming = self.hangs = self.is_full = self.is_locked = False


class World:
    """Three hosts, of which n1 is the founder, and the clock."""

    def __init__(self, rng: random.Random, *, is_idle: bool) -> None:
        self.rng = rng
        self.now = 1_000.0
        self.hosts = {name: Host(name, Data()) for name in ("n1", "n2", "n3")}
        self.addresses = {name: f"{name}.0" for name in self.hosts}
        self.reports: dict[str, Report] = {}
        self.keys = {CONFIG_KEY: json.dumps({"ttl": TTL_S})}
        self.expiry: dict[str, float] = {}
        self.sync: tuple[str, str | None] = "n1", None
        self.write_sync("n1", None)
        self.timeline = 1
        self.confirmed = 0
        self.is_idle = is_idle
        self.is_paused = self.fails_sessions = False
        self.replicator_works = self.superuser_works = self.are_limits_right = False
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = itertools.count()

    def after(self, delay_s: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._numbers), action))

    def step(self) -> None:
        self.now, _, action = heapq.heappop(self._events)
        action()

    def fail(self, what: str) -> Violated:
        return Violated("postgres", f"at {self.now - 1_000:.1f} s, {what}")

    def listing(self) -> Listing:
        for key in [key for key, at in self.expiry.items() if at <= self.now]:
            self.delete(key)
        return Listing(dict(self.keys))

    def put(self, key: str, value: str) -> None:
        self.keys[key] = value
        self.expiry[key] = self.now + TTL_S

    def delete(self, key: str) -> None:
        self.keys.pop(key, None)
        self.expiry.pop(key, None)

    def write_sync(self, leader: str, standby: str | None) -> None:
        self.sync = leader, standby
        self.keys["sync"] = json.dumps({"leader": leader, "sync_standby": standby})

    def configure(self, *, is_paused: bool = False, fails_sessions: bool = False) -> None:
        self.is_paused = is_paused
        self.fails_sessions = fails_sessions
        settings = {"ttl": TTL_S, "pause": is_paused, "typo": fails_sessions}
        self.keys[CONFIG_KEY] = json.dumps(settings)

    @property
    def primary(self) -> Host | None:
        ready = (x for x in self.hosts.values() if x.is_primary and x.state == "ready")
        return max(ready, key=lambda host: not host.hangs, default=None)

    @property
    def is_committing(self) -> bool:
        """Whether a new client can commit."""
        primary = self.primary
        standby = self.hosts.get(self.sync[1] or "")
        is_open = primary is not None and not (primary.hangs or primary.is_full)
        return is_open and standby is not None and standby.is_streaming

    def why_no_login(self, host: Host) -> str:
        """Why the primary would refuse a replication connection."""
        if (primary := self.primary) is None or primary.hangs:
            return "the connection has failed"
        return "" if self.replicator_works and not host.is_rejected else "login refused"

    def replicate(self) -> None:
        """Let a moment pass: standbys connect, and a client commits."""
        primary = self.primary
        source = primary.data if primary else None
        if source is not None and not self.is_idle:
            source.position += 1
        for host in self.hosts.values():
            host.is_streaming = primary is not None and self._streams(host, primary)
            if host.is_streaming and host.data and source:
                host.data.position = source.position
                if host.name == self.sync[1]:
                    self.confirmed = host.data.position

    def _streams(self, host: Host, primary: Host) -> bool:
        """An open connection outlives a changed password."""
        data = host.data
        if host.is_primary or host.state != "ready" or data is None or data.was_primary:
            return False
        if data.lacks_wal or host.is_cursed or host.name not in primary.slots:
            return False
        return host.is_streaming or not self.why_no_login(host)
