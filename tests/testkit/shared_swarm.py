"""One random run of hosts that share data: the real machines on bad networks, disks and clocks.

Messages are lost and late, all but questions may come twice, and streams break. Hosts crash before
their changes are on the disk, get an old disk, or go for good; others join, also with the copy of a
disk. The network has up to three partitions, and clocks are off by years.

After every step, hosts that have the same version vector must have the same data. In the end the
network heals, and all hosts must become equal, with all that was acknowledged: see `shared_rules`.
Once everything is deleted, nothing may be left.
"""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

from muster.shared.disk import fill
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.effects import DeadlineReached, Effect
from muster_protocol.shared import exchange as x
from muster_protocol.shared.entries import (
    REPLICA_ID_BYTES,
    Change,
    Piece,
    Replica,
    VersionVector,
    has,
)
from muster_protocol.shared.values import Writer, has_conflicts
from muster_protocol.types import NodeId
from muster_simulator.checkers.shared_rules import CHECKER, SharedWrites, Write, same_data
from muster_simulator.checkers.violated import Violated

STEPS: Final = {
    "write": 40, "deliver": 70, "sync": 12, "pass_time": 12, "crash": 4, "start": 5, "restore": 1,
    "join": 0.6, "split": 2.5, "jump": 1, "leave": 3, "shorten": 2,
    "rename": 0.6,
}  # fmt: skip
"""The steps of a run, and how often each comes."""

SIZE_MAX: Final = 8
YEAR_S: Final = 31_536_000.0
ROUNDS_MAX: Final = 40
"""After so many rounds without faults, all hosts must be equal, and know it. Each round compares
random pairs."""

MESSAGES_MAX: Final = 20_000
"""A quiet cluster has sent its last message before that."""

MESSAGES: Final[Decoder[x.Message]] = Decoder(x.Message)
Disk = tuple[Change | Piece, ...]


class SmallReplica(Replica):
    """Its repairs have several pieces although there is little data."""

    def repair(self, seen: VersionVector, *, piece_bytes: int = 300) -> Iterator[Piece]:
        return super().repair(seen, piece_bytes=piece_bytes)


def read(disk: Disk) -> Replica:
    replica = SmallReplica()
    fill(replica, disk)
    return replica


def check_replica(replica: Replica) -> None:
    """Check that all parts of a replica fit its entries. Errors: Violated."""
    again = Replica()
    again.merge(replica.repair({}))
    if _parts(replica) != _parts(again):
        raise Violated(CHECKER, "a replica does not fit its entries")


def _parts(replica: Replica) -> tuple[object, ...]:
    dots = {
        (key, part): frozenset(dots)
        for key, parts in replica.keys.items()
        for part, dots in parts.items()
    }
    return replica.version_vector, replica.digest, replica.entries, replica.value_bytes, dots


class Host:
    """A machine with its disk. It has an `exchange` while its daemon runs."""

    def __init__(self, name: str, side: int, disk: Disk = ()) -> None:
        self.name = NodeId(name)
        self.side = side
        self.disk = disk
        self.backups = [disk]
        self.exchange: x.Exchange | None = None
        self.writer: Writer
        self.offset_s = 0.0
        self.unsynced: list[x.Persist] = []
        self.unanswered: list[Write] = []


class SharedRun:
    """The run of a seed."""

    def __init__(self, seed: int) -> None:
        self._rng = random.Random(f"{seed}/shared")
        self.writes = SharedWrites(self._rng)
        self.now = 0.0
        self.hosts: list[Host] = []
        self._names = itertools.count(1)
        self._streams: set[frozenset[NodeId]] = set()
        self._wire: list[tuple[NodeId, NodeId, list[x.Message]]] = []
        """Sender, receiver, and messages that belong together."""
        for _ in range(self._rng.randint(2, 6)):
            self._add(Host(f"n{next(self._names)}", 0))

    def run(self) -> None:
        """Errors: Violated."""
        rng = self._rng
        steps = self._rng.randint(30, 400)
        for name in rng.choices(list(STEPS), list(STEPS.values()), k=steps):
            host = rng.choice(self.hosts)
            if (host.exchange is None) == (name == "start"):
                getattr(self, f"_{name}")(host)
                same_data(self._replicas())
                if host.exchange is not None:
                    check_replica(host.exchange.replica)
        self._settle()
        self.writes.check(next(self._replicas()))
        writer = self.hosts[0].writer
        for _, key in list(writer.replica.keys):
            writer.delete(key)
        self._wrote(self.hosts[0])
        self._settle()
        replica = writer.replica
        if replica.entries or replica.keys or replica.value_bytes:
            raise Violated(CHECKER, "something is left after all was deleted")

    def _up(self) -> list[Host]:
        return [host for host in self.hosts if host.exchange is not None]

    def _replicas(self) -> Iterator[Replica]:
        return (host.exchange.replica for host in self.hosts if host.exchange is not None)

    # --- machines -----------------------------------------------------------------------------

    def _post(self, host: Host, event: Any) -> None:
        if host.exchange is not None:
            self._perform(host, host.exchange.handle(event, now=self.now))

    def _wrote(self, host: Host) -> None:
        assert host.exchange is not None
        made = host.writer.made
        host.writer.made = []
        self._perform(host, host.exchange.wrote(made, now=self.now))

    def _perform(self, host: Host, effects: Iterable[Effect]) -> None:
        sent: dict[NodeId, list[x.Message]] = {}
        for effect in effects:
            if isinstance(effect, x.Persist):
                host.unsynced.append(effect)
            elif isinstance(effect, x.Send):
                message = MESSAGES.decode(encode(effect.message))
                for peer in effect.peers:
                    sent.setdefault(peer, []).append(message)
        self._wire += [(host.name, peer, messages) for peer, messages in sent.items()]

    def _connect(self, one: Host, other: Host) -> None:
        """Open a stream between two hosts, or end it."""
        is_open = self._reach(one, other)
        pair = frozenset((one.name, other.name))
        if is_open == (pair in self._streams):
            return
        self._streams ^= {pair}
        event = x.PeerUp if is_open else x.PeerDown
        self._post(one, event(other.name))
        self._post(other, event(one.name))

    def _reach(self, one: Host, other: Host) -> bool:
        return one.side == other.side and None not in (one.exchange, other.exchange)

    def _reconnect(self, host: Host) -> None:
        for other in self.hosts:
            if other is not host:
                self._connect(host, other)

    # --- steps --------------------------------------------------------------------------------

    def _write(self, host: Host) -> None:
        write = self.writes.make(host.writer, self.now + host.offset_s)
        if write is not None:
            host.unanswered.append(write)
        self._wrote(host)

    def _deliver(self, host: Host) -> None:
        del host
        for _ in range(min(4, len(self._wire))):
            at = self._rng.randrange(len(self._wire))
            roll = self._rng.random()
            sender, to, messages = self._wire[at]
            if roll > 0.1 or any(isinstance(each, x.Question) for each in messages):
                del self._wire[at]  # otherwise it comes again
            if roll < 0.92:
                self._arrive(sender, to, messages)
            else:
                self._arrive(sender, to, messages[: self._rng.randrange(len(messages))])
                self._break_stream(sender, to)

    def _break_stream(self, *names: NodeId) -> None:
        """All that was in flight is lost, and a new stream opens."""
        ends = [host for host in self.hosts if host.name in names]
        if frozenset(names) in self._streams and len(ends) == 2:
            self._streams.remove(frozenset(names))
            for host, other in itertools.permutations(ends):
                self._post(host, x.PeerDown(other.name))
            self._connect(*ends)

    def _arrive(self, sender: NodeId, to: NodeId, messages: Sequence[x.Message]) -> None:
        hosts = {host.name: host for host in self.hosts}
        if sender in hosts and to in hosts and hosts[sender].side == hosts[to].side:
            for message in messages:
                self._post(hosts[to], x.Received(sender, message))

    def _pass_time(self, host: Host) -> None:
        self.now += self._rng.expovariate(1.0 / 3.0)
        alive = tuple(each.name for each in self.hosts if self._rng.random() < 0.8)
        self._post(host, x.Round(tuple(name for name in alive if name != host.name)))
        self._wake()

    def _round(self, host: Host) -> x.Round:
        return x.Round(tuple(each.name for each in self.hosts if each is not host))

    def _wake(self) -> None:
        for host in self._up():
            deadline = host.exchange.deadline if host.exchange is not None else None
            if deadline is not None and deadline <= self.now:
                self._post(host, DeadlineReached())

    def _sync(self, host: Host) -> None:
        if any(keep.changes is None for keep in host.unsynced) or self._rng.random() < 0.1:
            host.disk = tuple(host.writer.replica.repair({}))
        else:
            host.disk += tuple(self._changes(host))
        host.unsynced = []
        self.writes.is_durable |= {write.dot: True for write in host.unanswered}
        host.unanswered = []
        if self._rng.random() < 0.1:
            host.backups.append(host.disk)

    def _changes(self, host: Host) -> list[Change]:
        return [change for keep in host.unsynced for change in keep.changes or ()]

    def _crash(self, host: Host) -> None:
        """Some of the changes may be on the disk."""
        if all(keep.changes is not None for keep in host.unsynced):
            changes = self._changes(host)
            host.disk += tuple(changes[: self._rng.randint(0, len(changes))])
        host.exchange = None
        host.unsynced = []
        host.unanswered = []
        self._reconnect(host)

    def _start(self, host: Host) -> None:
        replica = read(host.disk)
        replica_id = self._rng.randbytes(REPLICA_ID_BYTES)
        host.writer = Writer(replica, replica_id, host.name)
        host.exchange = x.Exchange(replica, replica_id, self._rng)
        host.unsynced = [x.Persist(None)]
        self._reconnect(host)

    def _rename(self, host: Host) -> None:
        """This host's clock has jumped."""
        assert host.exchange is not None
        host.writer.replica_id = self._rng.randbytes(REPLICA_ID_BYTES)
        host.exchange.change_replica_id(host.writer.replica_id)

    def _restore(self, host: Host) -> None:
        """Put an old disk back. Newer ones are gone."""
        self._crash(host)
        host.backups = host.backups[: self._rng.randint(1, len(host.backups))]
        host.disk = host.backups[-1]
        self._forgive()
        self._start(host)

    def _forgive(self) -> int:
        """A disk is gone. Nobody can expect the writes that no other disk has. Returns how many."""
        disks = [read(host.disk).version_vector for host in self.hosts]
        kept = self.writes.is_durable
        lost = [dot for dot in kept if kept[dot] and not any(has(seen, dot) for seen in disks)]
        kept |= dict.fromkeys(lost, False)
        return len(lost)

    def _add(self, host: Host) -> None:
        self.hosts.append(host)
        self._start(host)

    def _join(self, host: Host) -> None:
        """A new host, perhaps with a copy of this one's disk."""
        if len(self.hosts) < SIZE_MAX:
            disk = self._rng.choice((host.disk, ()))
            self._add(Host(f"n{next(self._names)}", host.side, disk))

    def _leave(self, host: Host) -> None:
        """For good, and perhaps without asking."""
        assert host.exchange is not None
        if len(self.hosts) == 2:
            return
        self._perform(host, host.exchange.ask_all(now=self.now))
        self._deliver_all()
        is_safe = host.exchange.only_here == 0
        self._sync(host)
        self._crash(host)
        self.hosts.remove(host)
        if is_safe:  # the others have a second to write what they have
            for other in self._up():
                self._sync(other)
        if self._forgive() and is_safe:
            raise Violated(CHECKER, f"{host.name} has left, and only it had a change")

    def _split(self, host: Host) -> None:
        sides = self._rng.choice((1, 2, 3))  # 1: heal
        for each in self.hosts:
            each.side = self._rng.randrange(sides)
        for one, other in itertools.combinations(self.hosts, 2):
            self._connect(one, other)

    def _jump(self, host: Host) -> None:
        host.offset_s = self._rng.choice((0.0, -9 * YEAR_S, 70 * YEAR_S, self._rng.gauss(0, 60)))

    def _shorten(self, host: Host) -> None:
        host.writer.replica.trim(self._rng.randrange(600))

    # --- the end ------------------------------------------------------------------------------

    def _settle(self) -> None:
        """End all faults, and let the hosts compare their replicas."""
        for host in self.hosts:
            host.side = 0
            if host.exchange is None:
                self._start(host)
        for one, other in itertools.combinations(self.hosts, 2):
            self._connect(one, other)
        for _ in range(ROUNDS_MAX):
            for host in self.hosts:
                self._post(host, self._round(host))
            self._deliver_all()
            sums = {replica.digest for replica in self._replicas()}
            machines = [h.exchange for h in self._up()]
            if len(sums) == 1 and not any(each.lags(self.now) for each in machines if each):
                break
        else:
            raise Violated(CHECKER, "the hosts do not become equal, or do not hear of it")
        same_data(self._replicas())
        for host in self.hosts:
            check_replica(host.writer.replica)
            self._check_report(host)

    def _deliver_all(self) -> None:
        """Deliver all messages. Questions that were lost time out, and hosts ask the next one."""
        for _ in range(MESSAGES_MAX):
            if not self._wire:
                self.now += x.REPLY_TIMEOUT_S
                self._wake()
            if not self._wire:
                return
            self._arrive(*self._wire.pop(0))
        raise Violated(CHECKER, "the hosts ask each other for ever")

    def _check_report(self, host: Host) -> None:
        """In a quiet cluster, no host may report that something is wrong."""
        assert host.exchange is not None
        exchange = host.exchange
        replica = host.exchange.replica
        conflicts = {
            each.place for each in replica.entries.values() if has_conflicts(replica, each.place)
        }
        if exchange.conflicts.keys() != conflicts:
            raise Violated(CHECKER, f"{host.name} reports wrong conflicts")
        self._perform(host, exchange.ask_all(now=self.now))
        self._deliver_all()
        if exchange.only_here:
            raise Violated(CHECKER, f"{host.name} says that only it has something")
