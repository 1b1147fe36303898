"""The requests about durable blobs that a blob server takes. `blobs.messages` has the replies.

client ── Upload ─▶ server      ◀─ Ready ──     ── the bytes ─▶     ◀─ Ready, once synced ──
client ── Download ─▶ server    ◀─ Ready, and the bytes ──          (also server ─▶ peer)
daemon ── Replicate or Verify ─▶ server     ◀─ Progress, ... ──     ◀─ Ready ──
"""

from __future__ import annotations

from muster_protocol.blobs.durable.records import BlobFile
from muster_protocol.blobs.messages import Message
from muster_protocol.types import HexId


class Upload(Message, frozen=True):
    """Store the first copy on this host. If there are `candidates` and it is none of them, pass
    the bytes on to the first."""

    file: BlobFile
    candidates: tuple[HexId, ...] = ()


class Download(Message, frozen=True):
    """Send the copy that `node` has. Another host only passes the bytes on."""

    file: BlobFile
    node: HexId


class Replicate(Message, frozen=True):
    """Store a copy of the one that `node` has."""

    file: BlobFile
    node: HexId


class Verify(Message, frozen=True):
    """Hash this host's copy, and put it aside if it is damaged."""

    file: BlobFile
