"""The hello: the first frame on every stream between nodes, in both directions.

    dialler ── Hello ──▶ acceptor            dialler ── Hello ──▶ acceptor
            ◀── Hello ──                             ◀── HelloRefused ── and closes

The dialler speaks first. The acceptor checks its hello, and answers with its own or with a refusal
and its reason. The dialler counts as connected only when a hello comes *back*, because a TLS 1.3
client finishes its handshake before the server may refuse it. The dialler's hello also names the
node that it expects. So the acceptor can refuse a wrong connection too, and both sides log the same
cause.

The first two elements, the kind and the major version, are fixed for ever. So a hello of another
major version is refused for that reason, whatever else it holds. A hello of another minor version
is accepted if the version ranges overlap, and appended fields are skipped.
"""

from __future__ import annotations

import enum
from collections.abc import Collection
from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.datagram import ClusterText, MinorVersion, check_cluster
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.limits import HELLO_FRAME_BYTES_MAX
from muster_protocol.types import ClusterId

MAJOR_VERSION: Final = 1
MINOR_MIN: Final = 0
MINOR_MAX: Final = 8
"""The minor versions that this release speaks on streams and in the log (`base.features`
lists what each added). A node that knows the cluster's version speaks no lower one."""

RECOVERED: Final = "recovered"
"""Cause of a refusal: the other node's cluster was recovered without it."""

REASON_BYTES_MAX: Final = 200
"""The text of a refusal fits one log line."""

NodeText = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{32}\Z")]
OptionalNodeText = Annotated[str, msgspec.Meta(pattern=r"^([0-9a-f]{32})?\Z")]
NameLike = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,62}\Z")]
LabelText = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9._-]{0,63}\Z")]
BootText = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{24}\Z")]
GenerationText = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,64}\Z")]
Word = Annotated[str, msgspec.Meta(pattern=r"^[a-z][a-z-]{0,31}\Z")]
MajorVersion = Annotated[int, msgspec.Meta(ge=0, lt=2**16)]


class Purpose(enum.StrEnum):
    """The purpose of a stream. The acceptor hands the stream to the handler for it."""

    SYNC = "sync"
    """Push-pull of the member tables."""
    PROBE = "probe"
    """The failure detector's probe over TCP, in case a firewall drops packets."""
    RAFT = "raft"
    """Raft between two voters."""
    PROPOSE = "propose"
    """Commands and reads, forwarded to the leader."""
    WATCH = "watch"
    """The changes of the store, from a voter (`store.history`)."""
    SNAPSHOT = "snapshot"
    """The data of a snapshot, in chunks."""
    PAGES = "pages"
    """Pages of agents' data, for a voter that lacks them (`store.page_messages`)."""
    BOOTSTRAP = "bootstrap"
    """Bootstrap of a new cluster, which happens once."""
    ENLIST = "enlist"
    """A leader asks a member to create a journal."""
    MESH = "mesh"
    """The one stream of two members, with `SIGNALS` and `SHARED` as its channels."""
    SIGNALS = "signals"
    """Signals of scope cluster."""
    SHARED = "shared"
    """Shared data (`shared.exchange`)."""
    DIAGNOSE = "diagnose"
    """`muster doctor` (`base.wire.diagnosis`)."""
    TOPOLOGY = "topology"
    """`muster topology` (`membership.topology`)."""
    VOTE = "vote"
    """`muster vote` (`store.votes`)."""
    PROGRAMS = "programs"
    """Renewals of a worker's session, and questions about programs, to a voter
    (`programs.exchange`, `scheduler.overview`)."""
    AGENT_CALLS = "agent-calls"
    """Calls to agents, to the node that runs them (`agents.link`)."""
    PROGRAM_LOGS = "program-logs"
    """The output of programs (`worker.messages`)."""
    PROGRAM_DATA = "program-data"
    """The volumes of programs, from one worker to another (`worker.messages.DataStream`)."""
    BACKUP = "backup"
    """The archive of a volume, or the store, for a backup or a restore (`volumes.archives`)."""
    STATES = "states"
    """A query over the states of a keyed class, to a voter (`control.queries`)."""
    EXEC = "exec"
    """`muster exec`, to the node that runs the instance (`worker.exec`)."""
    BLOBS = "blobs"
    """A connection that both daemons hand to their blob servers (`blobs.messages`)."""
    BLOB_COPIES = "blob-copies"
    """Which durable blobs a host has, and which it should fetch (`blobs.durable.copies`)."""
    DETOUR = "detour"
    """A relayed route to a member that the dialler does not reach directly (`Onward`)."""


DIRECT: Final = frozenset(
    {
        Purpose.SYNC,
        Purpose.PROBE,
        Purpose.DIAGNOSE,
        Purpose.TOPOLOGY,
        Purpose.DETOUR,
        Purpose.PROGRAM_DATA,
    }
)
"""Streams that never go over another member: they show who reaches whom, or nobody needs them to
arrive."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A node's introduction and the purpose of the stream.

    `boot` is the boot salt of this run of the process. `generation` is the generation of the node's
    journal, "" if it has none. `expects` is the node that the dialler wants to reach, "" if it
    knows only an address. `purpose` is text, so that a purpose from a later version is refused by
    its name and not as garbage.
    """

    major: MajorVersion
    minor_min: MinorVersion
    minor_max: MinorVersion
    node_id: NodeText
    name: NameLike
    cluster_id: ClusterText
    label: LabelText
    boot: BootText
    purpose: Word
    generation: GenerationText = ""
    expects: OptionalNodeText = ""


class HelloRefused(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A refusal: `reason` is a stable word, `message` is for the log."""

    major: MajorVersion
    reason: Word
    message: Annotated[str, msgspec.Meta(max_length=REASON_BYTES_MAX)]


class Onward(msgspec.Struct, frozen=True, array_like=True):
    """The first frame after the hellos of a `DETOUR`: the acceptor is to pass all further bytes to
    this member, and back. It sends one frame when it has reached that member, and otherwise closes
    the stream."""

    node: NodeText


class _Preamble(msgspec.Struct, frozen=True, array_like=True):
    """The fixed beginning of every hello, in every version."""

    kind: MajorVersion
    major: MajorVersion


_HELLOS: Final[Decoder[Hello | HelloRefused]] = Decoder(Hello | HelloRefused)
ONWARD: Final[Decoder[Onward]] = Decoder(Onward)
_PREAMBLES: Final[Decoder[_Preamble]] = Decoder(_Preamble)


def encode_hello(hello: Hello | HelloRefused) -> bytes:
    """The frame's payload, at most `HELLO_FRAME_BYTES_MAX` bytes."""
    return encode(hello)


def refusal(error: RemoteError) -> HelloRefused:
    """The refusal that reports `error` to the other side."""
    return HelloRefused(MAJOR_VERSION, error.cause, str(error)[:REASON_BYTES_MAX])


def decode_hello(data: bytes) -> Hello | HelloRefused:
    """Decode the first frame of a stream.

    Errors: RemoteError "oversized", "version" (another major version) or "garbage".
    """
    if len(data) > HELLO_FRAME_BYTES_MAX:
        raise RemoteError("oversized", f"hello of {len(data)} bytes")
    preamble = _PREAMBLES.decode(data)
    if preamble.major != MAJOR_VERSION:
        raise RemoteError(
            "version", f"the peer speaks version {preamble.major}, this node {MAJOR_VERSION}"
        )
    return _HELLOS.decode(data)


def check_hello(mine: Hello, theirs: Hello) -> None:
    """Check whether these two nodes may talk. Both sides reach the same result.

    Errors: RemoteError version, foreign-label, foreign-cluster, self (we reached ourselves),
    duplicate-id (another process has our node id), wrong-peer (the dialler expects another node).
    """
    if theirs.minor_min > mine.minor_max or theirs.minor_max < mine.minor_min:
        raise RemoteError(
            "version",
            f"{theirs.name} speaks versions {theirs.major}.{theirs.minor_min} to "
            f"{theirs.major}.{theirs.minor_max}, this node {mine.major}.{mine.minor_min} to "
            f"{mine.major}.{mine.minor_max}",
        )
    if theirs.label != mine.label:
        raise RemoteError("foreign-label", f"label {theirs.label!r}, this is {mine.label!r}")
    check_cluster(ClusterId(mine.cluster_id), ClusterId(theirs.cluster_id))
    if theirs.node_id == mine.node_id:
        if theirs.boot == mine.boot:
            raise RemoteError("self", "this is the node's own address")
        raise RemoteError("duplicate-id", f"another process has this node's id {mine.node_id}")
    if theirs.expects and theirs.expects != mine.node_id:
        raise RemoteError("wrong-peer", f"this is {mine.node_id}, not {theirs.expects}")


def check_ancestry(mine: Hello, theirs: Hello, ancestors: Collection[ClusterId]) -> None:
    """Refuse a node of the cluster from which ours was recovered (`store.raft.survivors`). That
    cluster's voters must stop voting, even if they are a majority there. This cause makes them
    stop.

    Errors: RemoteError "recovered".
    """
    if theirs.cluster_id in ancestors and theirs.cluster_id != mine.cluster_id:
        raise RemoteError(
            RECOVERED,
            f"cluster {theirs.cluster_id[:8]} was recovered without this node; stop this "
            f"node's daemon, then run: muster raft recover --rejoin {mine.cluster_id}",
        )
