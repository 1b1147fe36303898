"""The node of `Cluster`: the only member, with a store in memory and without a network."""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, cast

from muster.agents.process_link import no_shared_data
from muster.base.config.schema import Config
from muster.base.endpoints import ByteStream
from muster.base.net.peers import PeerStreams
from muster.base.world import Clock, Entropy
from muster.context import ClusterIdentity
from muster.runtime.bus import Bus
from muster_protocol.agents.link import AgentCall
from muster_protocol.agents.process_rights import ProcessRights
from muster_protocol.effects import Notify
from muster_protocol.membership.member import MemberView
from muster_protocol.programs import records
from muster_protocol.scheduler.overview import Overview
from muster_protocol.store.commands import Command, Put, StoreResult, Transaction, is_read
from muster_protocol.store.quorum import QuorumVerdict, Standing
from muster_protocol.store.registry import Registry
from muster_protocol.store.versions import NEWEST
from muster_protocol.types import NodeId

NODE: Final = NodeId("node-1")


class MemoryStore:
    """The replicated store, without Raft. It implements `agents.ports.StateStore`."""

    def __init__(self, die: Callable[[], object]) -> None:
        """`die` ends the host."""
        self.applied = Registry()
        self.applied.version = NEWEST
        self.saves = 0
        self.dies_at = 0, False
        """The number of the save in which the host dies, and whether that save is still done."""
        self.is_host_dead = False
        """The host has died, and its last messages do not arrive."""
        self._die = die

    async def read_applied(self, work: Callable[[Registry], bool], *, revision: int) -> bool:
        assert self.applied.revision >= revision, "the only replica never lags"
        return work(self.applied)

    def revision(self) -> int:
        """The newest revision."""
        return self.applied.revision

    def put(self, key: str, record: records.Record) -> int:
        """Write a record. Returns its revision."""
        since = self.applied.revision
        change = Put(key, records.record_bytes(record))
        return self.applied.apply(Command(f"{since:032x}", 1, since, 0.0, change)).revision

    async def overview(self, **_: Any) -> Overview:
        """This is asked for agents that this store does not know."""
        return Overview(is_leader=True)

    async def submit(self, command: Command, **_: Any) -> StoreResult:
        """Read or change keys."""
        if is_read(command.operation):
            return self.applied.read(command.operation)
        return self.applied.apply(command)

    def begin_commands(
        self,
        commands: Sequence[Command],
        on_outcome: Callable[[Command, StoreResult], object],
        /,
        **_: Any,
    ) -> None:
        """Save states."""
        for command in commands:
            before = self.saves
            number, is_saved = self.dies_at
            self.saves += 0 if self.is_host_dead else _states_in(command)
            is_fatal = before < number <= self.saves
            if is_fatal and not is_saved:
                self._die()
            if not self.is_host_dead:
                result = self.applied.apply(command)
                if is_fatal:
                    self._die()
                on_outcome(command, result)


def _states_in(command: Command) -> int:
    """How many saves share this command."""
    if not isinstance(command.operation, Transaction):
        return 1
    return sum(change.key.startswith(records.STATES) for change in command.operation.then)


class _Streams:
    """Takes the handler for calls of other nodes, which never come."""

    def __init__(self) -> None:
        self.handlers: dict[Any, Any] = {}


class LoneNode:
    """Implements `agents.ports.CallerContext`."""

    def __init__(
        self,
        clock: Clock,
        entropy: Entropy,
        bus: Bus,
        store: MemoryStore,
        dial_worker: Callable[[], Awaitable[ByteStream]],
    ) -> None:
        self.clock = clock
        self.entropy = entropy
        self.bus = bus
        self.me = NODE
        self.name: str = NODE
        self.cluster_identity = ClusterIdentity(version=NEWEST)
        self.streams = cast("PeerStreams", _Streams())  # without members, nobody dials
        self.config = Config()
        self._store = store
        self.process_tokens: dict[str, Callable[[], ProcessRights]] = {}
        self._dial_worker = dial_worker

    def members(self) -> tuple[MemberView, ...]:
        return ()

    def others(self) -> list[MemberView]:
        return []

    def names(self) -> Mapping[NodeId, str]:
        return {NODE: NODE}

    def verdict(self) -> QuorumVerdict:
        return QuorumVerdict(Standing.QUORATE, 1, 1, 1, "")

    def cluster_version(self) -> int:
        return NEWEST

    def log(self, _component: str, notice: Notify) -> None:
        print(notice.event, notice.fields, file=sys.stderr)  # noqa: T201 (the test's output)

    def store(self) -> MemoryStore:
        return self._store

    def worker_link(self) -> MemoryStore:
        return self._store

    async def dial_worker(self) -> ByteStream:
        return await self._dial_worker()

    def blob_socket(self) -> str:
        return ""

    async def ask_shared(self, call: AgentCall, process: ProcessRights) -> Any:
        return await no_shared_data(call, process)
