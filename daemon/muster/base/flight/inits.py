"""The constructor values of each state machine ("init values"), as the flight recorder stores them.

A node makes its state machines from these values alone (`Tape.begin`). So the record is complete,
and `muster replay` can make the same state machine again. The init values include the state of a
random generator, which then belongs to the state machine.

`RaftInit` is in `store/raft/recording.py`, because it contains a log.
"""

from __future__ import annotations

from typing import Any, Generic, Protocol, TypeVar

import msgspec

from muster.base.flight.memory import Memory, recall, remember
from muster.base.world import RngState, rng_of
from muster_protocol.membership.config import MembershipConfig
from muster_protocol.membership.member import Member
from muster_protocol.membership.peers import KnownPeers
from muster_protocol.membership.swim import Swim
from muster_protocol.signals.relay import Relay
from muster_protocol.store.quorum import PartitionWatch
from muster_protocol.types import Address, NodeId

M_co = TypeVar("M_co", covariant=True)
M = TypeVar("M")


class MachineInit(Protocol[M_co]):
    """The values from which one state machine is made."""

    @property
    def now(self) -> float:
        """The time at which it was made."""

    def build(self) -> M_co:
        """Make a new state machine. Errors: MusterError if these values do not fit together."""


class MachineSaver(Protocol[M]):
    """Saves the state machines of one kind as init values and a memory, and restores them."""

    def remember(self, machine: M, init: Any, now: float) -> tuple[Any, Memory]:
        """The init values and the memory from which this state machine can resume."""

    def revive(self, init: Any, memory: Memory | None) -> M:
        """Make the state machine again, or a new one without a memory. Errors: MusterError."""


class PlainSaver(Generic[M]):
    """The `MachineSaver` for state machines that consist only of parts and data (see `memory`)."""

    def remember(self, machine: M, init: Any, now: float) -> tuple[Any, Memory]:  # noqa: ARG002
        return init, remember(machine)

    def revive(self, init: MachineInit[M], memory: Memory | None) -> M:
        machine = init.build()
        if memory is not None:
            recall(machine, memory)
        return machine


class SwimInit(msgspec.Struct, frozen=True, kw_only=True):
    """For the failure detector."""

    config: MembershipConfig
    me: Member
    boot: str
    rng: RngState
    now: float
    placed: int = 0

    def build(self) -> Swim:
        return Swim(
            config=self.config,
            me=self.me,
            rng=rng_of(self.rng),
            boot=self.boot,
            now=self.now,
            placed=self.placed,
        )


class WatchInit(msgspec.Struct, frozen=True, kw_only=True):
    """For the partition handler."""

    me: NodeId
    quorum_size: int
    now: float

    def build(self) -> PartitionWatch:
        return PartitionWatch(me=self.me, quorum_size=self.quorum_size, now=self.now)


class PeersInit(msgspec.Struct, frozen=True, kw_only=True):
    """For discovery."""

    me: NodeId
    own: Address
    static: tuple[Address, ...]
    stored: bytes | None
    now: float

    def build(self) -> KnownPeers:
        return KnownPeers(
            me=self.me, own=self.own, static=self.static, stored=self.stored, now=self.now
        )


class RelayInit(msgspec.Struct, frozen=True, kw_only=True):
    """For the signal relay. `life`: the random id of this run of it."""

    node: NodeId
    life: str
    now: float

    def build(self) -> Relay:
        return Relay(node=self.node, life=self.life)
