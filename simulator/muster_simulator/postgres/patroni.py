"""A small model of Patroni in strict synchronous mode, with the habits that muster has to bear.

It promotes any server that the key `sync` names, however old its data are. It forgets its
synchronous standby at each promotion, also after a crash, and needs some loops to choose one. It
keeps a lost slot, and it takes a hung postmaster for a running one. Without a session, it applies
no settings, but keeps the leader key.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from typing import Final

from muster_protocol.programs.postgres.generations import Report, Standby
from muster_protocol.programs.postgres.listing import Listing
from muster_protocol.programs.postgres.supervision import messages as m
from muster_simulator.postgres.world import GENERATION, TIMING, Data, Host, World

LOOP_S: Final = TIMING.loop_wait
DIRTY_SHUTDOWN_S: Final = 15.0
"""A shutdown takes so much longer without a recent checkpoint."""


class Patroni:
    """One process."""

    def __init__(
        self, world: World, host: Host, post: Callable[[m.SupervisorEvent], None], version: str
    ) -> None:
        self._world = world
        self._host = host
        self._post = post
        self.version = version
        self.is_alive = True
        self.hangs = False
        self.hangs_at_stop = False
        self.has_keys = False
        self.listing: Listing | None = None
        """That of the beginning of its last loop."""
        self.keeps_successor = False
        """Its adapter refuses changes of the key `sync`."""
        self.lets_any_confirm = host.is_primary and version.startswith("3.0.")
        self.stop_at = math.inf
        self.is_failsafe_possible: Callable[[], bool] = lambda: False
        self._choose_at = 0.0
        world.after(world.rng.uniform(0.5, 3.0), self._loop)

    def report(self, listing: Listing) -> Report:
        host = self._host
        world = self._world
        generation = GENERATION if host.data else ""
        is_working = self.is_alive and self.has_keys and not self.hangs
        if host.state != "ready" or host.is_locked or not is_working:
            return Report(role="starting", generation=generation, note=host.state)
        promotable = listing.promotable
        standbys: dict[str, Standby] = {
            name: "synchronous" if name in promotable else "streaming"
            for name, each in world.hosts.items()
            if each.is_streaming and host.is_primary
        }
        return Report(
            role="primary" if host.is_primary else "standby",
            generation=generation,
            timeline=world.timeline,
            standbys=standbys,
            is_paused=listing.is_paused,
        )

    def ask_to_stop(self) -> None:
        """It first finishes its loop. A synchronous standby waits to be replaced."""
        is_synchronous = self._world.sync[1] == self._host.name
        self.stop_at = self._world.now + (
            3 * LOOP_S if is_synchronous else self._world.rng.random()
        )
        self.hangs |= self.hangs_at_stop
        if not self.hangs and self._host.cut_since is None:
            self._touch_member()

    def shut_postgres_down(self) -> None:
        host = self._host
        if host.state == "ready" and not host.hangs:
            is_dirty = host.is_primary and self._world.now > host.checkpoint_at + 40
            host.until = self._world.now + host.shutdown_s + DIRTY_SHUTDOWN_S * is_dirty
            host.end_postgres()
            host.state = "stopping"
        elif host.state in ("copying", "recovering"):
            host.end_postgres()

    def exit(self, code: int, *, delay_s: float = 0.0) -> None:
        if self.is_alive:
            self.is_alive = False
            if self._host.state == "copying":
                self._host.state = "down"
            self._world.after(delay_s, lambda: self._post(m.PatroniExited(code)))

    def _loop(self) -> None:
        if not self.is_alive:
            return
        self._world.after(LOOP_S if self.stop_at == math.inf else 0.7, self._loop)
        if self.hangs:
            return
        if self._world.now >= self.stop_at:
            self._stop()
            return
        self._post(m.PatroniAsked(TIMING))
        if self._host.cut_since is not None:
            self._without_keys(self._host.cut_since)
            return
        self.listing = self._world.listing()
        self.has_keys = True
        self._post(m.PatroniAnswered())
        self._post(m.PatroniAsked(TIMING))  # the renewal
        self._post(m.PatroniAnswered())
        self._cycle()
        self._touch_member()

    def _touch_member(self) -> None:
        state = "running" if self._host.state == "ready" else self._host.state
        member = {"state": state, "tags": {"nosync": self.stop_at < math.inf}}
        self._world.put(f"members/{self._host.name}", json.dumps(member))

    def _stop(self) -> None:
        world = self._world
        host = self._host
        self.shut_postgres_down()
        if host.state != "down":
            return
        if host.cut_since is None:
            self._touch_member()
            if world.keys.get("leader") == host.name:
                world.delete("leader")
        self.exit(0)

    def _without_keys(self, since: float) -> None:
        """A Patroni that has never had its keys only waits for them."""
        world = self._world
        if (
            not (self.has_keys and self._host.is_primary)
            or world.now < since + TIMING.retry_timeout
        ):
            return
        if world.keys.get("leader") == self._host.name and self.is_failsafe_possible():
            world.put("leader", self._host.name)  # the standbys do not compete for the key
        else:
            self._host.end_postgres()

    def _cycle(self) -> None:
        world = self._world
        host = self._host
        leader = world.keys.get("leader")
        if leader == host.name:
            world.put("leader", host.name)
        if host.state == "down":
            self._start_postgres(leads=leader == host.name)
        elif host.state != "ready" or host.is_locked:
            return
        elif host.is_primary and leader not in (None, host.name):
            host.end_postgres()
        elif host.is_primary:
            world.put("leader", host.name)
            self._choose_standby()
        elif leader in (None, host.name) and host.name in world.sync:
            self._promote()
        elif host.data is not None and host.data.was_primary and world.primary:
            host.end_postgres()

    def _start_postgres(self, *, leads: bool) -> None:
        world = self._world
        host = self._host
        primary = world.primary
        if host.data is None:
            if not world.why_no_login(host):
                host.state, host.until = "copying", world.now + world.rng.choice((3.0, 80.0))
        elif host.has_bad_setting or host.data.is_damaged:
            if leads:
                world.delete("leader")
        elif host.data.was_primary and primary is not None:
            if world.superuser_works and not primary.hangs:
                host.state, host.until = "copying", world.now + 2.0
        else:
            host.state, host.until = "recovering", world.now + host.recovery_s
            host.recovery_s = 1.0
            host.is_locked = world.fails_sessions

    def _promote(self) -> None:
        world = self._world
        host = self._host
        is_stopping = self.keeps_successor or self.stop_at < math.inf
        if is_stopping or host.hangs or (world.is_paused and host.name != world.sync[0]):
            return
        assert host.data is not None
        if serving := [each.name for each in world.hosts.values() if each.serves_as_primary]:
            raise world.fail(f"{host.name} is promoted while {serving[0]} serves as the primary")
        if host.data.position < world.confirmed:
            raise world.fail(f"{host.name} is promoted without all confirmed commits")
        world.put("leader", host.name)
        world.write_sync(host.name, None)
        world.timeline += 1
        for each in world.hosts.values():
            each.is_streaming = False
        host.is_primary = host.data.was_primary = True
        host.data.lacks_wal = False
        host.slots = set(world.hosts)
        self._choose_at = world.now + world.rng.uniform(LOOP_S, 3 * LOOP_S)
        self._post(m.KeyChanged())

    def _choose_standby(self) -> None:
        world = self._world
        if self.keeps_successor or world.now < self._choose_at:
            return
        fitting = [
            name
            for name, each in world.hosts.items()
            if each.is_streaming
            and not json.loads(world.keys.get(f"members/{name}", "{}"))
            .get("tags", {})
            .get("nosync")
        ]
        present = world.sync[1]
        if present in fitting or not (present or fitting):
            return
        world.write_sync(self._host.name, None if present else world.rng.choice(fitting))
        self.lets_any_confirm = False
        self._post(m.KeyChanged())


def finish_work(world: World, host: Host) -> None:
    """End a copy, a recovery or a shutdown whose time has come."""
    if host.state in ("down", "ready") or world.now < host.until:
        return
    if host.state == "copying" and (primary := world.primary) and primary.data:
        host.data = Data(position=primary.data.position)
    host.state = "ready" if host.state == "recovering" else "down"
