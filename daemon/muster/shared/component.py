"""The component `shared`: connects this host's replica of the CRDT with the disk, the members and
the users.

A write is done once this host has it on its disk. The machine `muster_protocol.shared.exchange`
decides what members get.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import trio

from muster.base.net.member_streams import MemberEvents, MemberStreams
from muster.runtime.actions import ActionContext, action
from muster.runtime.agent import Agent
from muster.runtime.supervisor import AgentSpec
from muster.shared.disk import SharedFile, read_replica
from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.effects import Effect
from muster_protocol.errors import Refused
from muster_protocol.shared import exchange as x
from muster_protocol.shared.entries import REPLICA_ID_BYTES, ElementKey
from muster_protocol.shared.values import (
    ENTRIES_MAX,
    TOTAL_BYTES_MAX,
    VALUE,
    VARIABLE_CHANGED,
    VARIABLES,
    Writer,
)
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.context import HostContext

POLL_INTERVAL_S: Final = 0.1
"""How often a node without a cluster checks whether it has one now, and a node that leaves, whether
others have its data."""

FLUSH_TIMEOUT_S: Final = 5.0
"""A daemon that stops does not wait longer for a full disk."""

_MESSAGES: Final[Decoder[x.Message]] = Decoder(x.Message)


def spec(node: HostContext) -> AgentSpec:
    """How a node makes this component."""
    return AgentSpec(SharedData.name, lambda: SharedData(node), mailbox_max=8_192)


class VariableChanged(msgspec.Struct, frozen=True):
    """The data of the signal `variable.value.changed`."""

    name: str
    value: Any


class Watcher:
    """Somebody who follows one key."""

    def __init__(self) -> None:
        self.changed: set[ElementKey] = set()
        self._has_ended = False
        self._wake = trio.Event()

    def notify(self, place: ElementKey) -> None:
        self.changed.add(place)
        self._wake.set()

    def end(self) -> None:
        self._has_ended = True
        self._wake.set()

    async def next(self) -> set[ElementKey]:
        """Wait for changes, and return the places that have changed since the last call. Errors:
        Refused if the component has ended; the client then asks again."""
        await self._wake.wait()
        if self._has_ended:
            raise Refused("timed-out", "the component `shared` starts again")
        self._wake = trio.Event()
        changed = self.changed
        self.changed = set()
        return changed


class SharedData(Agent):
    """Keeps this host's replica of the shared data."""

    name = "shared"
    keeps_tape = True  # users' data does not belong into a flight record

    def __init__(self, node: HostContext) -> None:
        changed = action(name="KeepVariable", params=VariableChanged)(self._variable_changed)
        self.actions = (changed,)
        self.routes = {VARIABLE_CHANGED: changed}
        super().__init__()
        self._node = node
        self._clock = node.clock
        self._exchange: x.Exchange | None = None
        self._writer: Writer | None = None
        self._file: SharedFile | None = None
        self._watchers: dict[str, dict[Watcher, None]] = {}
        self._members = MemberStreams(
            node.mesh,
            Purpose.SHARED,
            _MESSAGES,
            MemberEvents(self.post, x.PeerUp, x.PeerDown, x.Received),
            self._peers,
        )

    # --- the machine ------------------------------------------------------------------------

    @property
    def is_starting(self) -> bool:
        """True if it has not yet read its replica from the disk."""
        return self._exchange is None and bool(self._node.cluster_identity.cluster)

    @property
    def exchange(self) -> x.Exchange:
        """The machine with this host's replica. Errors: Refused if there is none yet."""
        if self._exchange is None:
            reason = "it belongs to no cluster, or cannot read its file: see muster components"
            raise Refused("not-ready", f"this host has no shared data yet: {reason}")
        return self._exchange

    @property
    def deadline(self) -> float | None:
        return self._exchange.deadline if self._exchange is not None else None

    def handle_event(self, event: Any, *, now: float) -> tuple[Effect, ...]:
        return self._exchange.handle(event, now=now) if self._exchange is not None else ()

    def post(self, event: Any) -> bool:
        """This component takes no events before it has read its replica."""
        return self._exchange is not None and super().post(event)

    def effect_handlers(self) -> Mapping[type[Effect], Callable[[Any], None]]:
        return {x.Send: self._send, x.Persist: self._store, x.Touched: self._wake}

    def _perform(self, effects: Iterable[Effect]) -> None:
        """Carry out effects of a call, not of an event."""
        handlers = self.effect_handlers()
        for effect in effects:
            handlers[type(effect)](effect)

    def _send(self, effect: x.Send) -> None:
        data = encode(effect.message)
        for peer in effect.peers:
            self._members.send(peer, data)

    def _store(self, effect: x.Persist) -> None:
        assert self._file is not None
        self._file.submit(effect.changes)

    def _wake(self, effect: x.Touched) -> None:
        if self._watchers:
            for place in effect.places:
                for watcher in self._watchers.get(place.key, ()):
                    watcher.notify(place)

    def _variable_changed(
        self, state: Any, params: VariableChanged, context: ActionContext
    ) -> tuple[Any, tuple[Effect, ...]]:
        """Store the value of a variable for the programs of all hosts. Its own host writes it."""
        signal = context.signal
        me = self._node.me
        if signal is None or self._writer is None or not signal.source.startswith(f"{me}/"):
            return state, ()
        place = ElementKey(VALUE, VARIABLES + params.name)
        self._writer.put(place, msgspec.json.encode(params.value).decode(), context.wall)
        return state, self._wrote()

    def _wrote(self) -> tuple[Effect, ...]:
        assert self._writer is not None
        made = self._writer.made
        self._writer.made = []
        return self.exchange.wrote(made, now=self._clock.now())

    def _peers(self) -> dict[NodeId, Address]:
        """The live members that have shared data, too."""
        return {
            member.id: member.address
            for member in self._node.others()
            if self._exchange
            and member.meta.cluster_id
            and features.SHARED_DATA.in_peer(member.meta.protocol_max)
        }

    # --- the port ---------------------------------------------------------------------------

    async def write(self, write: Callable[[Writer, float], None], *, soon: bool = False) -> int:
        """Have `write(writer, wall)` change the replica, and wait until this host has that on its
        disk. `soon`: do not wait. Returns the number of changes. Errors: Refused, UsageError."""
        _ = self.exchange
        writer = self._writer
        file = self._file
        assert writer is not None, "it comes with the exchange"
        assert file is not None
        try:
            write(writer, self._clock.wall())
        finally:
            changes = len(writer.made)
            self._perform(self._wrote())
        if changes and not soon:
            await file.synced()
        return changes

    async def flush(self) -> None:
        """Before the daemon ends, write the changes that would wait: those of others, and those
        with `soon`."""
        with self._clock.move_on_after(FLUSH_TIMEOUT_S):
            if self._file is not None:
                await self._file.synced()

    @contextlib.contextmanager
    def watching(self, key: str) -> Iterator[Watcher]:
        """Follow a key in a block."""
        watcher = Watcher()
        self._watchers.setdefault(key, {})[watcher] = None
        try:
            yield watcher
        finally:
            del self._watchers[key][watcher]
            if not self._watchers[key]:
                del self._watchers[key]

    async def hand_over(self, timeout_s: float) -> int:
        """Wait until another host has all that this one has. Returns how many changes may be lost
        without this host."""
        if self._exchange is None:
            return 0
        self._perform(self._exchange.ask_all(now=self._clock.now()))
        with self._clock.move_on_after(timeout_s):
            while self._exchange.only_here:
                await self._clock.sleep(POLL_INTERVAL_S)
        if not self._exchange.only_here:
            return 0
        newest = self._exchange.replica.version_vector.get(self._exchange.replica_id, 0)
        return max(1, newest - self._exchange.confirmed)  # at least one of an earlier start

    def lags(self) -> dict[NodeId, float]:
        """For each member that lacks changes of this host, since how many seconds."""
        return self._exchange.lags(self._clock.now()) if self._exchange is not None else {}

    def capacities(self) -> dict[str, tuple[float, float]]:
        """For each limit of the shared data, how much is used, and how much fits."""
        replica = self._exchange.replica if self._exchange is not None else None
        return {
            "the capacity for shared entries": (
                len(replica.entries) if replica else 0,
                ENTRIES_MAX,
            ),
            "the capacity for shared bytes": (
                replica.value_bytes if replica else 0,
                TOTAL_BYTES_MAX,
            ),
        }

    def conflicts_for(self, seconds: float) -> int:
        """The number of values that have had a conflict, or several types, for so long."""
        since = self._clock.now() - seconds
        conflicts = self._exchange.conflicts if self._exchange is not None else {}
        mixed = self._exchange.mixed if self._exchange is not None else {}
        return sum(at <= since for at in (*conflicts.values(), *mixed.values()))

    def renew_replica_id(self) -> None:
        """The clock has jumped, so this host may be a clone of a virtual machine that goes on
        elsewhere. Take a new replica id, so that the two never use the same dots."""
        if self._exchange is not None and self._writer is not None:
            replica_id = self._node.entropy.token_bytes(REPLICA_ID_BYTES)
            self._exchange.change_replica_id(replica_id)
            self._writer.replica_id = replica_id

    # --- the shell --------------------------------------------------------------------------

    async def serve(self) -> None:
        """Read the replica from the disk, and exchange it with the members, until cancelled.
        Errors: StorageError."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._members.run)  # first, so that no member is refused
            await self._read()
            assert self._file is not None
            nursery.start_soon(self._file.run)
            try:
                while True:
                    self.post(x.Round(tuple(self._peers())))
                    await self._clock.sleep(x.ROUND_INTERVAL_S)
            finally:
                self._exchange = None
                for watcher in itertools.chain.from_iterable(self._watchers.values()):
                    watcher.end()

    async def _read(self) -> None:
        """Wait for a cluster, and read the replica."""
        node = self._node
        world = self._node.world
        identity = node.cluster_identity
        while not identity.cluster:
            await self._clock.sleep(POLL_INTERVAL_S)
            identity = node.cluster_identity
        clusters = (identity.cluster, *identity.ancestors)
        replica, notices = await world.offload.run(
            lambda: read_replica(world.files, clusters), kind="read"
        )
        for notice in notices:
            node.log(self.name, notice)
        replica_id = world.entropy.token_bytes(REPLICA_ID_BYTES)
        self._file = SharedFile(
            replica,
            identity.cluster,
            clock=self._clock,
            files=world.files,
            disk_space=node.disk_space,
        )
        self._writer = Writer(replica, replica_id, node.name)
        self._exchange = x.Exchange(replica, replica_id, world.entropy.stream("shared"))
