"""Clients of the store on the hosts that run programs: they share a lock, make transactions, and
watch keys.

The store, its history, the queue for the lock, and the leader's rules about leases are the real
ones. This module does with them what the daemons do. `muster_simulator.lock_clients` and
`muster_simulator.workload` use the daemons' own code, in runs of whole nodes.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final, Literal

from muster_protocol.store import commands, leases
from muster_protocol.store.history import Compacted
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, LeaseExpiry, LockQueues
from muster_simulator.checkers.store_rules import HeldLease, LockHolders, StoreModel, WatchedKeys
from muster_simulator.checkers.violated import Violated
from muster_simulator.machines.programs import POLL_INTERVAL_S, Leader, ProgramCluster
from muster_simulator.machines.voter import LaggingReplica
from muster_simulator.machines.worker_hosts import WorkerHost

if TYPE_CHECKING:
    import random

LOCK: Final = "it"
GUARDED: Final = "guarded"
"""A key that only the holder of the lock writes: its token."""

KEYS: Final = ("a", "ab", "c", "d")
VALUES_BYTES: Final = (1, 1, 1, 1, 1, 50_000)
"""The sizes from which values are chosen. Large ones make a transaction fill a page of a watch."""

RETRY_INTERVAL_S: Final = 2.0
"""After this time without a reply, a client retries a request."""

RENEW_INTERVAL_S: Final = 2.0
HOLD_S: Final = 2.0
HANG_PROBABILITY: Final = 0.2
"""The probability that a client hangs while it has the lock."""

LOCK_POLL_INTERVAL_S: Final = 0.5
"""How often a client checks whether it has the lock."""

READ_S: Final = 3.0
"""The mean time between two pages of a watch."""

ClientScript = Generator[commands.Operation | float, Any, None]
"""What a client does. It yields an operation and gets its result, or yields seconds to wait."""


class StoreClient:
    """One process on a host. It sends a request until that is answered, and then the next one."""

    def __init__(
        self,
        name: str,
        store: StoreClients,
        host: WorkerHost,
        script: Callable[[StoreClient], ClientScript],
    ) -> None:
        self.name = name
        self.host = host
        self._store = store
        self._session = f"{store.rng.getrandbits(128):032x}"
        self._request = 0
        self.renewing: HeldLease | None = None
        self._script = script(self)
        self._resume(None)

    def now(self) -> float:
        """Its clock, which goes on while the host sleeps."""
        return self._store.heap.now * self.host.rate

    def later(self, delay_s: float, action: Callable[..., object], *args: Any) -> None:
        """Do this after a time, or when the host wakes up."""
        self._store.heap.at(delay_s, self._unless_asleep, action, args)

    def _unless_asleep(self, action: Callable[..., object], args: tuple[Any, ...]) -> None:
        if self.host.is_asleep:
            self.later(POLL_INTERVAL_S, action, *args)
        else:
            action(*args)

    def _resume(self, result: commands.StoreResult | None) -> None:
        step = self._script.send(result)
        if isinstance(step, float):
            self.later(step, self._resume, None)
        else:
            self._request += 1
            self._send(commands.Command(self._session, self._request, 2**60, 0.0, step))

    def _send(self, command: commands.Command) -> None:
        if command.request == self._request:
            self._store.propose(self, command)
            self.later(RETRY_INTERVAL_S, self._send, command)

    def answered(self, command: commands.Command, result: commands.StoreResult) -> None:
        """Take the result of a request, once."""
        if command.request == self._request:
            self._request += 1
            self.later(0.0, self._resume, result)


class StoreClients:
    """All clients of one run."""

    def __init__(self, cluster: ProgramCluster, rng: random.Random, *, lockers: int) -> None:
        self.cluster = cluster
        self.heap = cluster.heap
        self.rng = rng
        self.holders = LockHolders()
        self._expiries: dict[Leader, LeaseExpiry] = {}
        self._taken = 0
        self._replicas = [LaggingReplica(cluster.log, rng) for _ in range(2)]
        self._watched = [WatchedKeys(f"watcher of {prefix!r}", prefix) for prefix in ("", "a")]
        cluster.change(commands.Raise(2))
        for number in range(lockers):
            StoreClient(f"l{number}", self, cluster.hosts[number % len(cluster.hosts)], self._lock)
        StoreClient("w", self, cluster.hosts[0], self._write)
        self._poll()
        for watched in self._watched:
            self._watch(watched)

    # --- what clients do ----------------------------------------------------------------------

    def _lock(self, client: StoreClient) -> ClientScript:
        """Take the lock, write to the guarded key, and release the lock."""
        while True:
            lease = HeldLease(f"{self.rng.getrandbits(128):032x}", client.now)
            yield commands.Put(leases.LEASES + lease.id, b"")
            client.renewing = lease
            self._renew(client, lease)
            while lease.lasts():
                claimed = yield leases.claim(LOCK, lease.id, leases.LockClaim(node=client.name))
                while lease.lasts() and not lease.token:
                    yield LOCK_POLL_INTERVAL_S
                    lease.token = self._token(client, lease, since=claimed.revision)
                if not lease.lasts():
                    break
                self._takes(client, lease)
                yield self.rng.expovariate(1 / HOLD_S)
                yield leases.put_attached(lease.id, GUARDED, b"%d" % lease.token)
                if self.rng.random() < HANG_PROBABILITY:
                    break
                lease.token = 0
                yield leases.release(LOCK, lease.id, claimed.revision)
            client.renewing = None
            yield EXPIRY_TIMEOUT_S

    def _takes(self, client: StoreClient, lease: HeldLease) -> None:
        self.holders.takes(LOCK, client.name, lease.token, places=1, holds=lease.has)

    def _token(self, client: StoreClient, lease: HeldLease, *, since: int) -> int:
        """The token of this client, as a replica knows it. `since`: the revision of the claim; what
        is older may show another claim of the same client."""
        replica = self._replicas[self.cluster.hosts.index(client.host) % len(self._replicas)]
        listed = replica.registry.read(commands.List(leases.claim_key(LOCK, "")))
        if listed.revision < since:
            return 0
        assert isinstance(listed, commands.Done)
        return LockQueues(listed.entries).token(leases.claim_key(LOCK, lease.id))

    def _write(self, _client: StoreClient) -> ClientScript:
        """Make transactions, most of them with conditions."""
        rng = self.rng
        number = 0
        while True:
            yield rng.expovariate(1.0)
            number += 1
            value = b"%d" % number + bytes(rng.choice(VALUES_BYTES))
            keys = rng.sample(KEYS, 2)
            changes = tuple(
                commands.Put(k, value) if rng.random() < 0.7 else commands.Delete(k) for k in keys
            )
            yield commands.Transaction(self._conditions(), changes, changes[:1])

    def _conditions(self) -> tuple[commands.Condition, ...]:
        """Conditions on keys that exist. Half of them hold."""
        conditions = []
        for key in self.rng.sample(KEYS, self.rng.randint(0, 2)):
            result = self.cluster.registry.read(commands.Get(key))
            if isinstance(result, commands.Done) and result.entry is not None:
                relation: Literal["=", "!="] = self.rng.choice(("=", "!="))
                if self.rng.random() < 0.5:
                    conditions.append(
                        commands.Condition(key, "value", relation, result.entry.value)
                    )
                else:
                    conditions.append(
                        commands.Condition(key, "revision", relation, result.entry.revision)
                    )
        return tuple(conditions)

    def _watch(self, watched: WatchedKeys) -> None:
        """Read the next page, from any replica."""
        try:
            history = self.rng.choice(self._replicas).registry.history
            watched.received(history.page(watched.after, watched.prefix))
        except Compacted as compacted:
            watched.forgotten(compacted.revision)
        self.heap.at(self.rng.expovariate(1 / READ_S), self._watch, watched)

    # --- what the leaders do ------------------------------------------------------------------

    def propose(self, client: StoreClient, command: commands.Command) -> None:
        """Bring a command to the leader."""
        self.cluster.later(client.host, self._propose, client, command)

    def _propose(self, client: StoreClient, command: commands.Command) -> None:
        leader = self.cluster.leader
        if leader is not None:
            self.heap.at(self.cluster.commit_s(), self._commit, leader, client, command)

    def _commit(self, leader: Leader, client: StoreClient, command: commands.Command) -> None:
        if leader is self.cluster.leader:
            result = self.cluster.commit(command)
            self.cluster.later(client.host, client.answered, command, result)

    def _poll(self) -> None:
        """Each leader ends the leases whose time is over. A replica goes on, too."""
        self.rng.choice(self._replicas).step()
        for leader in self.cluster.leaders:
            if self.heap.now < leader.ends_at:
                self._end_leases(leader)
        self.heap.at(POLL_INTERVAL_S, self._poll)

    def _end_leases(self, leader: Leader) -> None:
        now = self.heap.now * leader.rate
        expiry = self._expiries.setdefault(leader, LeaseExpiry(now=now))
        listed = self.cluster.registry.read(commands.List(leases.LEASES))
        assert isinstance(listed, commands.Done)
        stored = [entry.key.removeprefix(leases.LEASES) for entry in listed.entries]
        for lease in stored:
            expiry.heard(lease, now)
        expiry.end_expired(stored, now)
        expiry.forget(frozenset(stored))
        for lease in expiry.ending:
            self.heap.at(self.cluster.commit_s(), self._end, leader, lease)

    def _end(self, leader: Leader, lease: str) -> None:
        if leader is self.cluster.leader:
            self.cluster.change(commands.EndLease(lease))

    def _renew(self, client: StoreClient, lease: HeldLease) -> None:
        """A client renews its lease, until it hangs."""
        if client.renewing is lease and lease.lasts():
            confirm = self.cluster.confirm
            sent_at = client.now()
            for leader in self.cluster.leaders:
                args = leader, client, lease, sent_at
                self.cluster.later(client.host, confirm, leader, self._answer, *args)
            client.later(RENEW_INTERVAL_S, self._renew, client, lease)

    def _answer(
        self, leader: Leader, client: StoreClient, lease: HeldLease, sent_at: float
    ) -> None:
        expiry = self._expiries.get(leader)
        if expiry is None or self.heap.now >= leader.ends_at:
            return
        is_there = isinstance(self.cluster.registry.read(commands.Renew(lease.id)), commands.Done)
        if is_there and expiry.may_answer(lease.id):
            expiry.answered(lease.id, self.heap.now * leader.rate)
            self.cluster.later(client.host, _renewed, lease, sent_at)
        else:
            self.cluster.later(client.host, lease.ended, client.name)

    # --- in the end ---------------------------------------------------------------------------

    def heal(self) -> None:
        """The faults have ended."""
        self._taken = self.holders.taken.get(LOCK, 0)

    def check(self) -> None:
        """Check that the lock has changed hands since `heal`, and everything that the log decides.
        Errors: Violated."""
        if self.holders.taken.get(LOCK, 0) == self._taken:
            raise Violated("locks", "nobody gets the lock any more")
        model = StoreModel()
        for command in self.cluster.log:
            model.apply(command)
        for replica in self._replicas:
            replica.apply(len(self.cluster.log))
            held = ((each.key, each) for each in replica.registry.capture().all_entries())
            entries = {key: (entry.revision, entry.value) for key, entry in held}
            model.compare("a replica", replica.registry.revision, entries)
        self._check_guarded(model)
        for watched in self._watched:
            for _ in model.changes:
                self._watch(watched)
            watched.check(model.changes)
            if missing := watched.missing(model.changes):
                raise Violated("watches", f"{watched.name} never hears of revision {missing[0][0]}")

    def _check_guarded(self, model: StoreModel) -> None:
        """Only the newest holder of the lock can have written the guarded key."""
        tokens = [int(value) for _, key, value in model.changes if key == GUARDED and value]
        if tokens != sorted(tokens):
            raise Violated("locks", f"an old holder has written to the guarded key: {tokens}")


def _renewed(lease: HeldLease, sent_at: float) -> None:
    lease.sent_at = max(lease.sent_at, sent_at)
