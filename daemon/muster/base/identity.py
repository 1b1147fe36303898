"""The node's identity: a random id, generated at the first start.

The file `identity` in the state directory holds the 128-bit node id and the host's machine id. If
the host's machine id has changed, the node only reports it: a copied state directory looks just
like a legitimate move of the disk to a new host.

The file `place` says since when the directory has been on this machine. If two nodes with one id
meet, that tells the original from the clone.
"""

from __future__ import annotations

import contextlib
import socket
from pathlib import Path
from typing import Annotated, Final

import msgspec

from muster.base.file_places import FilePlace
from muster.base.files import Files, write_atomically
from muster.base.records import encode_record, scan_records
from muster.base.world import Entropy
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.effects import Notify
from muster_protocol.errors import RemoteError, StorageCorrupt, StorageError
from muster_protocol.types import HexId, NodeId, Severity

IDENTITY_NAME: Final = "identity"
PLACE_NAME: Final = "place"
MACHINE_ID_PATH: Final = Path("/etc/machine-id")
_KIND: Final = 0x30


class NodeIdentity(msgspec.Struct, frozen=True, array_like=True):
    """The stored record. `machine` is "" if the host has no machine id."""

    format: int
    node: HexId
    machine: Annotated[str, msgspec.Meta(max_length=64)]

    @property
    def node_id(self) -> NodeId:
        return NodeId(self.node)


_DECODER: Decoder[NodeIdentity] = Decoder(NodeIdentity)


def load_or_create(
    files: Files, entropy: Entropy, *, machine: str
) -> tuple[NodeIdentity, tuple[Notify, ...]]:
    """Load this node's identity, or create one. Blocks.

    Errors: StorageCorrupt naming the file; StorageError.
    """
    data = files.read(IDENTITY_NAME)
    if data is None:
        identity = NodeIdentity(1, entropy.token_bytes(16).hex(), machine)
        write_atomically(files, IDENTITY_NAME, encode_record(_KIND, encode(identity)))
        return identity, (Notify("identity.created", fields={"node": identity.node}),)
    path = files.describe(IDENTITY_NAME)
    identity = stored_identity(data, path)
    if identity.machine == machine:
        return identity, ()
    moved = Notify(
        "identity.machine.changed",
        Severity.WARNING,
        {
            "path": path,
            "hint": (
                "if somebody copied this directory from another host, stop this daemon and "
                "move the directory away; the node then joins as a new member"
            ),
        },
    )
    return identity, (moved,)


def stored_identity(data: bytes, path: str) -> NodeIdentity:
    """The record in the file at `path`. Errors: StorageCorrupt naming it."""
    try:
        return _DECODER.decode(scan_records(data, path=path)[0][1])
    except (RemoteError, IndexError) as error:
        raise StorageCorrupt(f"{path}: not a node's identity file") from error


class _Placement(msgspec.Struct, frozen=True):
    place: FilePlace
    since: int


def placed_since(files: Files, place: FilePlace, *, wall: float) -> int:
    """The wall time since which the state directory has been at this place. A copy's is later than
    its original's, whatever its clock says. Blocks. Errors: StorageError."""
    earlier = None
    with contextlib.suppress(msgspec.DecodeError):  # it is missing or damaged
        earlier = msgspec.json.decode(files.read(PLACE_NAME) or b"", type=_Placement)
    since = int(wall)
    if earlier is not None:
        since = earlier.since if place.is_same_as(earlier.place) else max(since, earlier.since + 1)
    if (present := _Placement(place, since)) != earlier:
        with contextlib.suppress(StorageError):  # a daemon also has to start with a full disk
            write_atomically(files, PLACE_NAME, msgspec.json.encode(present))
    return since


def read_machine_id(path: Path = MACHINE_ID_PATH) -> str:
    """The host's machine id, or ""."""
    try:
        return path.read_text(encoding="ascii").strip()[:64]
    except (OSError, UnicodeDecodeError):
        return ""


def default_name() -> str:
    """The host's short name, made valid as a node name."""
    name = socket.gethostname().split(".")[0]
    valid = "".join(c if c.isascii() and (c.isalnum() or c in "-_") else "-" for c in name)
    return valid.strip("-_")[:63] or "node"
