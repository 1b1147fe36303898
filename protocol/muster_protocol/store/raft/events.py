"""The interface of the guard: what it sees of the log, its events and effects, and its reports.

The guard (`guard`) stands between the Raft engine and everything else. Its caller gives it events
and carries out the effects. Some effects concern the engine, others the outside world.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any, Protocol

import msgspec

from muster_protocol.base.wire.raft import Configuration, Manifest, RaftFrame
from muster_protocol.effects import Effect, Notify
from muster_protocol.types import NodeId, Severity


class Role(enum.IntEnum):
    """A node's role in Raft, with the engine's number for it."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2


class LogView(Protocol):
    """Read access to the journal. Properties called durable show what is on the disk, all others
    the present state in memory. An LSN is the number of a journal record."""

    @property
    def current_term(self) -> int: ...
    @property
    def first_index(self) -> int: ...
    @property
    def last_index(self) -> int: ...
    @property
    def commit_index(self) -> int:
        """The highest index that the engine knows to be committed."""

    @property
    def durable_index(self) -> int:
        """Every entry up to this index is on the disk."""

    @property
    def term_is_durable(self) -> bool:
        """Whether the present term, and the vote in it, are on the disk."""

    @property
    def lsn(self) -> int:
        """The number of the newest record."""

    @property
    def durable_lsn(self) -> int:
        """The number of the newest record that is on the disk."""

    @property
    def manifest(self) -> Manifest | None:
        """The newest durable snapshot."""

    @property
    def configuration(self) -> Configuration:
        """The newest electorate in the log, committed or not."""

    @property
    def generation(self) -> str:
        """The identity of this journal. A node whose disk was emptied gets a new one."""

    def term_at(self, index: int) -> int | None:
        """The term of the entry at `index`, None if it is not in the log."""


# --- events ---------------------------------------------------------------------------------


class PeerUp(msgspec.Struct, frozen=True):
    """A stream to another node with a journal is open, and that node's identity was checked.
    `generation`: the identity of its journal."""

    peer: NodeId
    epoch: int
    generation: str


class PeerDown(msgspec.Struct, frozen=True):
    """This stream closed."""

    peer: NodeId
    epoch: int


class FrameReceived(msgspec.Struct, frozen=True):
    peer: NodeId
    epoch: int
    frame: RaftFrame


class EngineSent(msgspec.Struct, frozen=True):
    """The engine wants to send `message` to `peer`. Handled inside the engine's own call."""

    peer: NodeId
    message: Mapping[str, Any]


class RoleChanged(msgspec.Struct, frozen=True):
    """The engine changed its role. Handled inside the engine's own call."""

    role: Role


class LogDurable(msgspec.Struct, frozen=True):
    """A sync ended, and the durable properties of the `LogView` have moved. Their new values are
    here for the flight recorder, because a replay has no disk."""

    lsn: int = 0
    index: int = 0


class SnapshotInstalled(msgspec.Struct, frozen=True):
    """The offered snapshot is in force. Log and engine continue after it."""

    manifest: Manifest


class SnapshotFailed(msgspec.Struct, frozen=True):
    """The snapshot could not be fetched. The leader will offer one again."""

    reason: str


class TransferLeadership(msgspec.Struct, frozen=True):
    """Hand over to a connected follower that has the whole log, but to none of `avoid`."""

    avoid: tuple[NodeId, ...] = ()


class ReadWanted(msgspec.Struct, frozen=True):
    """A linearizable read is waiting. Each read has the next higher ticket."""

    ticket: int


class BacklogChanged(msgspec.Struct, frozen=True):
    """`is_full`: so many committed entries wait for the replica that a follower takes no more."""

    is_full: bool


class SuspendVoting(msgspec.Struct, frozen=True):
    """Send nothing any more, because another process runs with this node's identity."""

    reason: str


# --- effects --------------------------------------------------------------------------------


class Deliver(Effect, msgspec.Struct, frozen=True):
    """Give the engine a message, then tick it."""

    peer: NodeId | None
    message: Mapping[str, Any]


class OpenGate(Effect, msgspec.Struct, frozen=True):
    """Report to the engine that these peers are connected, so that it may campaign or send
    appends."""

    peers: tuple[NodeId, ...]


class ShutGate(Effect, msgspec.Struct, frozen=True):
    """Report to the engine that these peers are not connected."""

    peers: tuple[NodeId, ...]


class ForgetFollower(Effect, msgspec.Struct, frozen=True):
    """Make the engine forget which entries this peer has."""

    peer: NodeId


class Reconfigure(Effect, msgspec.Struct, frozen=True):
    """Make this the engine's electorate."""

    configuration: Configuration


class Campaign(Effect, msgspec.Struct, frozen=True):
    """Make the engine campaign with its next tick, and tick it."""


class TickEngine(Effect, msgspec.Struct, frozen=True):
    """Tick the engine. With `flush` it sends entries even if no heartbeat is due."""

    flush: bool = False


class SendFrame(Effect, msgspec.Struct, frozen=True):
    peer: NodeId
    frame: RaftFrame


class ClaimKind(enum.StrEnum):
    """The kinds of messages that other nodes or clients rely on once they are sent."""

    ACK = "ack"
    VOTE = "vote"
    VOTE_REQUEST = "vote-request"
    REPLY = "reply"


class Claim(Effect, msgspec.Struct, frozen=True):
    """A message is about to be sent that claims something to be on the disk. This is only a record
    for the durability trace."""

    kind: ClaimKind
    term: int
    index: int


class FetchSnapshot(Effect, msgspec.Struct, frozen=True):
    """Fetch and install the leader's snapshot. The reply is `SnapshotInstalled` or
    `SnapshotFailed`."""

    peer: NodeId
    manifest: Manifest


class ProposalRefused(Effect, msgspec.Struct, frozen=True):
    """This command was not proposed. The engine would have forwarded it to the leader."""

    command: bytes


class ReadsConfirmed(Effect, msgspec.Struct, frozen=True):
    """Reads up to this ticket may be answered by a node that has applied the log up to `index`."""

    ticket: int
    index: int


class ReadsRefused(Effect, msgspec.Struct, frozen=True):
    """All unconfirmed reads up to this ticket must ask the next leader."""

    ticket: int


class SafetyViolated(Effect, msgspec.Struct, frozen=True):
    """Something happened that Raft rules out. The node must stop and not guess."""

    reason: str


# --- reports --------------------------------------------------------------------------------


class Drops:
    """Counts dropped messages by cause."""

    def __init__(self) -> None:
        self.by_cause: dict[str, int] = {}

    def add(self, cause: str) -> tuple[()]:
        """Count a message. Returns no effects, so that a handler can return the result."""
        self.by_cause[cause] = self.by_cause.get(cause, 0) + 1
        return ()


def role_changed(was: Role, role: Role, term: int, cause: str) -> Notify:
    fields = {"role": role.name.lower(), "was": was.name.lower(), "term": term, "cause": cause}
    return Notify("raft.role.changed", Severity.INFO, fields)


def electorate_changed(configuration: Configuration) -> Notify:
    fields = {
        "index": configuration.index,
        "voters": [voter.node for voter in configuration.voters],
        "learners": [learner.node for learner in configuration.learners],
    }
    return Notify("raft.electorate.changed", Severity.INFO, fields)


def log_lost(node: NodeId, *, held: int, holds: int) -> Notify:
    """A follower had acknowledged the log up to `held`, but only has it up to `holds`."""
    fields = {"node": node, "held": held, "holds": holds}
    return Notify("raft.follower.lost.log", Severity.ERROR, fields)
