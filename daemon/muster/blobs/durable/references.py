"""Lets a version of a program refer to durable blobs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from muster_protocol.blobs.durable.records import blob_key, reference

if TYPE_CHECKING:
    from muster.blobs.durable.ports import Records
    from muster_protocol.store.commands import Condition


async def reference_conditions(
    records: Records, owner: str, digests: Iterable[str]
) -> tuple[Condition, ...]:
    """The conditions for the transaction that writes the program's record. Errors: Refused if one
    of these blobs is not completely uploaded."""
    entries = {digest: await records.read(blob_key(owner, digest)) for digest in digests}
    return tuple(reference(owner, digest, entry) for digest, entry in entries.items())
