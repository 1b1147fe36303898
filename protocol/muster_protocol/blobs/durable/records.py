"""The store keeps a record of each durable blob.

    blobs/OWNER/SHA256   `BlobRecord`
    blob-pins/LEASE      the program whose blobs are not collected while this lease lasts; "": all
    blob-pinned          is written with each pin, so that a transaction can detect a new one

The owner is the name of a program. A version refers to a blob by its digest alone, so it can name
only blobs of its own program. A record gets a random id, which is a part of its files' name. If the
same content is uploaded again after it was collected, a late deletion cannot hit the new files.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import Refused
from muster_protocol.programs.records import ProgramName, Record
from muster_protocol.store import leases
from muster_protocol.store.commands import Condition, KeyValue, Put, Transaction
from muster_protocol.types import HexId, NodeId

BLOBS: Final = "\0blobs/"
PINS: Final = "\0blob-pins/"
LAST_PIN: Final = "\0blob-pinned"
ALL_OWNERS: Final = ""

BLOB_BYTES_MAX: Final = 20 * 2**30
"""A failed transfer starts again, and this size takes three minutes at 1 Gbit/s."""

Sha256 = Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{64}\Z")]
BlobSize = Annotated[int, msgspec.Meta(ge=0, le=BLOB_BYTES_MAX)]


class Content(msgspec.Struct, frozen=True):
    """The digest of some bytes in hexadecimal, and their number."""

    sha256: str
    size: int


class BlobFile(msgspec.Struct, frozen=True):
    """Identifies the copies of one blob. Their name has all that is needed to check a caller's
    rights and the content, so a request with a false field means another file."""

    id: HexId
    sha256: Sha256
    size: BlobSize
    owner: ProgramName

    @property
    def name(self) -> str:
        return f"{self.id}.{self.sha256}.{self.size}.{self.owner}"

    @property
    def key(self) -> str:
        return blob_key(self.owner, self.sha256)

    def __str__(self) -> str:
        return blob_title(self.owner, self.sha256)


def file_named(name: str) -> BlobFile | None:
    """The inverse of `BlobFile.name`; None for any other name."""
    fields = dict(zip(BlobFile.__struct_fields__, name.split(".", 3), strict=False))
    try:
        return msgspec.convert(fields, BlobFile, strict=False)
    except msgspec.ValidationError:
        return None


class BlobRecord(Record, frozen=True, kw_only=True):
    """One blob. It is pending until it has had enough copies once; then it `is_complete`.
    `holders`: the hosts that had a copy when they last reported."""

    file: BlobFile
    is_complete: bool = False
    holders: tuple[NodeId, ...] = ()


BLOB_RECORDS: Final[Decoder[BlobRecord]] = Decoder(BlobRecord)


def blob_key(owner: str, sha256: str = "") -> str:
    """The key of a record. Without a digest: the beginning of all keys of this owner."""
    return f"{BLOBS}{owner}/{sha256}"


def blob_title(owner: str, sha256: str) -> str:
    """How messages name a blob."""
    return f"blob {sha256[:12]} of {owner}"


def complete_records(entries: Iterable[KeyValue]) -> list[BlobRecord]:
    """The records that versions may refer to."""
    records = (BLOB_RECORDS.decode(entry.value) for entry in entries)
    return [record for record in records if record.is_complete]


def pin(lease: str, owner: str, *, node: str) -> Transaction:
    """Open a lease, during which no blob of `owner` is collected. `node`: who renews it."""
    opened = Put(leases.LEASES + lease, encode(leases.Lease(node=node, who="blobs")))
    attached = leases.put_attached(lease, PINS + lease, owner.encode()).then
    return Transaction((), (opened, *attached, Put(LAST_PIN, b"")))


def begin_upload(lease: str, file: BlobFile) -> Transaction:
    """Write a pending record, unless there is a record or the pin has ended."""
    conditions = (leases.is_live(lease), Condition(file.key, "revision", "=", 0))
    return Transaction(conditions, (Put(file.key, encode(BlobRecord(file=file))),))


def reference(owner: str, sha256: str, entry: KeyValue | None) -> Condition:
    """The condition on which a version may refer to the blob with this entry: it has not been
    collected since. Errors: Refused if its upload is not complete."""
    if entry is None or not BLOB_RECORDS.decode(entry.value).is_complete:
        reason = f"the cluster does not have {blob_title(owner, sha256)}: deploy its files again"
        raise Refused("not-found", reason)
    return Condition(entry.key, "created", "=", entry.created)
