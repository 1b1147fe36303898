"""Messages between voters on streams of purpose `raft`, the snapshot manifest, and requests about
seats.

The Raft engine's own dictionaries never go on the wire. `store.raft` converts them to these frames
and back, so incoming data is typed and bounded before it reaches the log. Every frame of Raft
carries its sender's term, and a reply from another term is ignored (deviations D3, D25).
"""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.limits import BARRED_MAX, LOG_ENTRY_BYTES_MAX, VOTERS_MAX
from muster_protocol.types import HexId, OptionalHexId, UInt

ENTRIES_PER_FRAME_MAX = 20_000
"""An append holds at most 1 MiB of commands, and each entry adds a few bytes of its own."""

Command = Annotated[bytes, msgspec.Meta(min_length=1, max_length=LOG_ENTRY_BYTES_MAX)]
Generation = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}\Z")]


class Voter(msgspec.Struct, frozen=True, array_like=True, order=True):
    """One seat of the electorate (a server in the Raft configuration): a node with one particular
    journal.

    If a node loses its journal, it returns with another generation. It is then a new member, and
    its messages do not count for the old seat (D23).
    """

    node: HexId
    generation: Generation


Seats = Annotated[tuple[Voter, ...], msgspec.Meta(max_length=VOTERS_MAX)]


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The whole electorate (Raft's cluster configuration): voters and learners, sorted by node
    id."""

    voters: Seats
    index: UInt = 1
    """The index of the log entry that set this configuration."""

    learners: Seats = ()
    """Nodes that receive the log but do not vote, until they have caught up and become voters."""

    size: Annotated[int, msgspec.Meta(ge=0, le=VOTERS_MAX)] = 0
    """The wanted number of voters. 0: as many as there are now."""

    barred: Annotated[tuple[HexId, ...], msgspec.Meta(max_length=BARRED_MAX)] = ()
    """Nodes that an operator removed. Only an operator can give them a seat again."""

    witness: OptionalHexId = ""
    """The voter that keeps no log and only votes (`store.raft.witness`); "" for none."""

    @property
    def replicas(self) -> tuple[Voter, ...]:
        """The seats that hold data, or receive it: voters and learners without the witness."""
        return tuple(seat for seat in self.seats if seat.node != self.witness)

    @property
    def data_voters(self) -> tuple[Voter, ...]:
        """The voters without the witness."""
        return tuple(voter for voter in self.voters if voter.node != self.witness)

    @property
    def seats(self) -> tuple[Voter, ...]:
        """Voters and learners."""
        return (*self.voters, *self.learners)

    def seat(self, node: str) -> Voter | None:
        """The seat of `node`, as a voter or a learner, or None."""
        for seats in (self.voters, self.learners):  # no generator: this runs for each frame
            for seat in seats:
                if seat.node == node:
                    return seat
        return None

    def is_voter(self, node: str) -> bool:
        """Whether the vote of `node` counts."""
        return any(voter.node == node for voter in self.voters)

    @property
    def majority(self) -> int:
        return len(self.voters) // 2 + 1


class Reconfiguration(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The content of a log entry that changes the electorate, instead of a batch of commands. It
    holds the whole new configuration. The entry's index applies, not the one inside."""

    configuration: Configuration


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """One log entry."""

    command: Command
    index: UInt
    term: UInt


class Manifest(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a Raft snapshot, without its data. `previous` and `last` are the two newest
    entries that it covers, because the engine keeps both in its log."""

    previous: Entry
    last: Entry
    configuration: Configuration
    size_bytes: UInt
    sha256: Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class SnapshotWanted(msgspec.Struct, frozen=True, array_like=True):
    """Follower to leader, on a stream of purpose `snapshot`: send the data from `offset` on."""

    manifest: Manifest
    offset: UInt


class Append(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Leader to follower (AppendEntries): entries after (`previous_index`, `previous_term`), or a
    heartbeat without entries."""

    term: UInt
    commit_index: UInt
    previous_index: UInt
    previous_term: UInt
    entries: Annotated[tuple[Entry, ...], msgspec.Meta(max_length=ENTRIES_PER_FRAME_MAX)]


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Follower to leader. `success`: all entries below `next_index` are verified and durable here.
    `reset`: send again from `next_index`. Neither: the follower is alive and still working."""

    term: UInt
    next_index: UInt
    success: bool
    reset: bool


class VoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """Candidate to voter (RequestVote): vote for me in `term`. My log ends with the entry
    (`last_index`, `last_term`)."""

    term: UInt
    last_index: UInt
    last_term: UInt


class Vote(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Voter to candidate: the vote is granted and durable. A voter that refuses sends no reply."""

    term: UInt


class PreVoteRequest(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """Asks whether the voter would vote for the sender in `next_term`. It changes no term (Ongaro's
    thesis, 9.6)."""

    term: UInt
    next_term: UInt
    last_index: UInt
    last_term: UInt
    round: UInt


class PreVote(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """The reply to the pre-vote request with this `round`."""

    term: UInt
    round: UInt
    granted: bool


class HigherTerm(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """Notifies a node with an old term that the sender is in `term`."""

    term: UInt


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Leader to follower: start an election at once, to take over leadership (thesis, 3.10)."""

    term: UInt


class SnapshotOffer(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """Leader to follower (InstallSnapshot): the entries that you need are compacted, so fetch this
    snapshot."""

    term: UInt
    manifest: Manifest


class ReadProbe(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """Leader to follower: confirm that I still lead, for a read (ReadIndex; thesis, 6.4)."""

    term: UInt
    round: UInt


class ReadEcho(msgspec.Struct, frozen=True, array_like=True, tag=11):
    """Follower to leader: the follower was in `term` when the probe with this `round` came."""

    term: UInt
    round: UInt


class StateAt(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """Voter to voter: the fingerprint of my state after `index`. Not part of Raft; see
    `store.divergence`."""

    index: UInt
    fingerprint: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class Mark(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """Leader to witness: I lead in `term`. From now on, vote for no candidate whose log ends before
    my entry (`index`, `index_term`). With `index` 0, that limit does not change."""

    term: UInt
    index: UInt = 0
    index_term: UInt = 0


class Awaiting(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """To any node with a seat: while you lead, notify me of each commit at once, or no longer do
    so. Not part of Raft; see `store.raft.commit_news`. It needs `features.COMMIT_NEWS`."""

    is_awaiting: bool


RaftFrame = (
    Append
    | Ack
    | VoteRequest
    | Vote
    | PreVoteRequest
    | PreVote
    | HigherTerm
    | TimeoutNow
    | SnapshotOffer
    | ReadProbe
    | ReadEcho
    | StateAt
    | Mark
    | Awaiting
)

_FRAMES: Decoder[RaftFrame] = Decoder(RaftFrame)


def decode_frame(data: bytes) -> RaftFrame:
    """Errors: RemoteError("garbage")."""
    return _FRAMES.decode(data)


_RECONFIGURATIONS: Decoder[Reconfiguration] = Decoder(Reconfiguration)
_RECONFIGURATION_HEAD = b"\x92\x02"
"""The first bytes of an array of two elements, the first of which is the tag."""


def is_reconfiguration(data: bytes) -> bool:
    """Whether a log entry with this content changes the electorate."""
    return data[:2] == _RECONFIGURATION_HEAD


def decode_reconfiguration(data: bytes) -> Configuration:
    """Errors: RemoteError("garbage")."""
    return _RECONFIGURATIONS.decode(data).configuration


# --- seats ----------------------------------------------------------------------------------------
# An operator's request to the leader, and the leader's request to a member.
#
# A member without a seat has no journal. The leader asks it to create one, over a stream of purpose
# `enlist`, and then proposes an electorate in which the member is a learner.


class SeatRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to the leader. `size`: change the number of voters. `add`, `remove`: give `node` a
    seat, or take it. `leave`: `node` gives up its seat because it leaves. `transfer`: transfer
    leadership to another node. `stop` (since minor version 1): change nothing, but say whether
    `node` may stop for a while. If `size` is not 0, the node will do so once the leader allows
    it."""

    what: Literal["size", "add", "remove", "leave", "transfer", "stop"]
    node: OptionalHexId = ""
    size: UInt = 0


class EnlistRequest(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Asks a member to create a journal. `configuration` is the committed electorate. With
    `as_witness`, the member creates the witness's state instead."""

    configuration: Configuration
    as_witness: bool = False


class Enlisted(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The journal exists, durably, and is empty."""

    generation: Generation


class NotEnlisted(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The member refuses, for this reason."""

    reason: str


EnlistMessage = EnlistRequest | Enlisted | NotEnlisted
_ENLIST_MESSAGES: Decoder[EnlistMessage] = Decoder(EnlistMessage)


def decode_enlist(data: bytes) -> EnlistMessage:
    """Errors: RemoteError("garbage")."""
    return _ENLIST_MESSAGES.decode(data)
