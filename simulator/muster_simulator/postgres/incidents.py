"""Each incident disturbs a simulated database, and checks how its supervisors react.

An incident is a generator that yields the seconds until it goes on. Its expectations hold only if
it happens alone, so they do not count in a run whose incidents overlap.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from muster_simulator.postgres.server import Server
from muster_simulator.postgres.world import World

Waits = Iterator[float]
POLL_S: Final = 0.5


class Incidents:
    """One incident begins with these three roles, and undoes what only an operator can."""

    def __init__(self, world: World, servers: Sequence[Server], *, is_alone: bool) -> None:
        self._world = world
        self._rng = world.rng
        self._is_alone = is_alone
        by_role = sorted(
            servers, key=lambda x: (not x.host.is_primary, x.host.name != world.sync[1])
        )
        self._servers = servers
        self._primary, self._successor, self._third = by_role
        self._any = self._rng.choice(by_role)

    def _within(self, limit_s: float, is_met: Callable[[], object], what: str) -> Waits:
        deadline = self._world.now + limit_s
        while not is_met() and self._world.now < deadline:
            yield POLL_S
        if self._is_alone and not is_met():
            raise self._world.fail(f"{limit_s:g} s were not enough for this: {what}")

    def _throughout(self, time_s: float, is_met: Callable[[], object], what: str) -> Waits:
        deadline = self._world.now + time_s
        while self._world.now < deadline:
            if self._is_alone and not is_met():
                raise self._world.fail(f"this has not lasted: {what}")
            yield POLL_S

    def _commits_within(self, limit_s: float) -> Waits:
        return self._within(limit_s, lambda: self._world.is_committing, "commits go on")

    def _reports(self, server: Server, note: str, limit_s: float = 25) -> Waits:
        def is_reported() -> bool:
            report = self._world.reports.get(server.host.name)
            return report is not None and bool(report.fault) and report.note == note

        return self._within(limit_s, is_reported, f"{server.host.name} reports {note!r}")

    def _cut(self, servers: Sequence[Server], time_s: float) -> None:
        for server in servers:
            if server.host.cut_since is None:
                server.host.cut_since = self._world.now
                self._world.after(time_s, server.host.reach_daemon)

    def _lose_wal(self, server: Server) -> None:
        """The primary keeps the WAL that its synchronous standby needs."""
        if (data := server.host.data) and server.host.name not in self._world.sync:
            data.lacks_wal = True
            server.host.is_streaming = False

    def _stop(self, server: Server) -> Waits:
        server.ask_to_stop()
        return self._within(120, lambda: server.machine is None, "the server stops")

    def power_cut(self) -> Waits:
        self._any.end()
        yield POLL_S
        yield from self._commits_within(40)
        self._any.host.recovery_s = self._rng.choice((1.0, 150.0))
        self._any.start()

    def frozen_patroni(self) -> Waits:
        server = self._primary
        if server.patroni is None:
            return
        server.host.exit_s = self._rng.choice((0.0, 30.0))
        server.patroni.hangs_at_stop = True
        server.patroni.hangs = self._rng.random() < 0.5
        if is_stopped := not server.patroni.hangs or self._rng.random() < 0.3:
            server.ask_to_stop()
        yield self._rng.uniform(0, 10)
        if self._rng.random() < 0.5:
            server.freeze()
        yield 45
        server.thaw()
        yield from self._commits_within(30)
        yield from self._stop(server) if is_stopped else ()
        server.host.exit_s = 0.0
        server.start()

    def crashed_patroni(self) -> Waits:
        server = self._primary
        if server.patroni is None:
            return
        if self._rng.random() < 0.4:
            self._cut([server], 50)
            yield self._rng.uniform(0, 8)
            if server.patroni is not None:
                server.patroni.exit(1)
            yield 50
            return
        server.patroni.exit(1)
        yield from self._throughout(15, lambda: server.host.holds_address, "it holds the address")
        yield from self._within(
            10,
            lambda: not (server.patroni and server.patroni.lets_any_confirm),
            "only the successor confirms commits",
        )

    def drain(self) -> Waits:
        """An election, a crash or the stop of the successor may come just before."""
        server = self._primary
        before = self._rng.choice(("nothing", "crash", "crash", "successor", "slow disk"))
        if before == "crash":
            server.host.end_postgres()
            server.host.recovery_s = self._rng.uniform(0, 14)
            yield self._rng.uniform(0, 6)
        elif before == "successor":
            self._successor.ask_to_stop()
            yield self._rng.uniform(0, 2)
        server.host.shutdown_s = 95.0 if before == "slow disk" else 1.0
        server.host.was_killed_in_shutdown = False
        if before == "crash" and self._rng.random() < 0.3:
            self._world.after(self._rng.uniform(0, 12), lambda: self._cut(self._servers, 2.5))
        server.ask_to_stop()
        if before == "nothing":
            yield from self._within(5, lambda: not server.host.is_primary, "it stops serving")
            yield from self._within(9, lambda: self._world.primary, "a standby is promoted")
        yield from self._stop(server)
        yield from self._within(30, lambda: self._world.primary, "a standby is promoted")
        yield from self._throughout(1, lambda: not server.host.was_killed_in_shutdown, "its stop")
        server.host.shutdown_s = 1.0
        yield from self._stop(self._successor) if before == "successor" else ()
        server.start()
        self._successor.start()

    def old_copy(self) -> Waits:
        """The whole site loses power, and one host returns first, with an older directory."""
        server = self._rng.choice((self._primary, self._successor))
        if not self._is_alone or server.host.data is None:  # a rewind would replace the stamp
            return
        copy = dataclasses.replace(server.host.data)
        yield 15
        for each in self._servers:
            each.end()
        server.host.data = copy
        server.start()
        yield 40
        for each in self._servers:
            each.start()

    def dead_daemons(self) -> Waits:
        """The report of the primary grows old, while a standby returns or is damaged."""
        yield from self._stop(self._third)
        yield 6
        self._third.start()
        yield from self._within(10, lambda: self._third.patroni, "Patroni starts")
        self._cut(self._rng.choice((self._servers, [self._primary])), 100)
        host = self._successor.host
        data = host.data
        if self._is_alone and data is not None and self._rng.random() < 0.5:
            yield 15
            data.is_damaged = True
            host.end_postgres()
        yield 100

    def changed_password(self) -> Waits:
        world = self._world
        world.superuser_works = False
        if self._rng.random() < 0.5:
            yield from self._stop(self._primary)
            yield from self._within(15, lambda: world.superuser_works, "a rewind is possible")
            self._primary.start()
            return
        world.replicator_works = False
        if self._rng.random() < 0.3:
            self._cut(self._servers, 30)
        for server in self._servers:
            server.host.is_streaming = False
        yield from self._within(12, lambda: world.replicator_works, "the role is restored")

    def rejected_login(self) -> Waits:
        host = self._third.host
        host.is_rejected = True
        host.is_streaming = False
        yield from self._reports(self._third, "login refused")
        yield self._rng.uniform(30, 90)
        host.is_rejected = False

    def mistyped_setting(self) -> Waits:
        server = self._any
        server.host.has_bad_setting = True
        server.host.end_postgres()
        yield from self._reports(server, "bad setting")
        yield self._rng.uniform(30, 90)
        server.host.has_bad_setting = False
        if server is self._third and self._rng.random() < 0.3:
            server.host.recovery_s = 60.0
            yield 20
            report = self._world.reports.get(server.host.name)
            yield from self._throughout(1, lambda: report and not report.fault, "it is recovering")

    def failing_sessions(self) -> Waits:
        server = self._any
        self._world.configure(fails_sessions=True)
        yield self._rng.uniform(0, 10)
        server.host.end_postgres()
        # If the supervisor sees the mistake only now, it takes that for a correction, and restarts.
        yield from self._reports(server, "bad library", 70)
        yield self._rng.uniform(0, 80)
        self._world.configure()
        yield from self._within(20, lambda: not server.host.is_locked, "it takes the correction")

    def lost_slot(self) -> Waits:
        self._primary.host.slots.discard(self._third.host.name)
        if self._rng.random() < 0.5:
            self._lose_wal(self._third)
        yield 1
        yield from self._within(200, lambda: self._third.host.is_streaming, "it streams again")

    def last_standby_is_stuck(self) -> Waits:
        host = self._third.host
        if not self._is_alone:  # with further faults, no server may be left that can be promoted
            return
        self._lose_wal(self._third)
        host.is_cursed = self._rng.random() < 0.2
        self._successor.end()
        yield 800 if host.is_cursed else 1
        host.is_cursed = False
        yield from self._commits_within(200)
        yield from self._throughout(1, lambda: host.asides, "its former data are kept")
        self._successor.start()

    def incurable_standby(self) -> Waits:
        host = self._third.host
        host.is_cursed = True
        yield from self._throughout(400, lambda: host.clones < 2, "a useless clone is not repeated")
        host.is_cursed = False

    def hung_postmaster(self) -> Waits:
        world = self._world
        server = self._any
        host = server.host
        was_primary = host.is_primary
        if is_paused := self._rng.random() < 0.2:
            world.configure(is_paused=True)
        host.hangs = host.state == "ready"
        if is_paused:
            yield from self._reports(server, "it hangs")
            yield from self._throughout(40, lambda: host.hangs, "a paused server is left alone")
            world.configure()
        yield from self._within(35, lambda: not host.hangs, "the server is killed")
        yield from self._commits_within(16)
        yield from self._throughout(1, lambda: not (was_primary and host.is_primary), "it yields")

    def full_server(self) -> Waits:
        server = self._primary
        kills = server.kills
        server.host.is_full = server.host.state == "ready"
        self._world.are_limits_right = False
        yield from self._reports(server, "too many clients")
        yield from self._throughout(
            40, lambda: server.kills == kills, "a full server keeps running"
        )
        server.host.is_full = False

    def new_address(self) -> Waits:
        name = self._third.host.name
        patroni = self._third.patroni
        self._world.addresses[name] += "0"
        yield from self._within(20, lambda: self._third.patroni is not patroni, "Patroni restarts")


INCIDENTS: Final[dict[str, tuple[float, Callable[[Incidents], Waits]]]] = {
    each.__name__: (weight, each)
    for weight, each in (
        (2, Incidents.power_cut),
        (3, Incidents.frozen_patroni),
        (2, Incidents.crashed_patroni),
        (6, Incidents.drain),
        (1, Incidents.old_copy),
        (2, Incidents.dead_daemons),
        (2, Incidents.changed_password),
        (1, Incidents.rejected_login),
        (2, Incidents.mistyped_setting),
        (1, Incidents.failing_sessions),
        (1, Incidents.lost_slot),
        (1, Incidents.last_standby_is_stuck),
        (0.3, Incidents.incurable_standby),
        (2, Incidents.hung_postmaster),
        (1, Incidents.full_server),
        (0.5, Incidents.new_address),
    )
}
"""Each with its weight, by name."""
