"""The control methods about durable blobs. See `methods`. Their bytes go to the blob server."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.blobs.durable.records import BlobFile, BlobSize, Sha256
from muster_protocol.control.bases import (
    ADMIN,
    DEPLOY_NAME,
    VIEW_FILTER,
    DoneResult,
    Method,
    Params,
    Result,
    Right,
)
from muster_protocol.programs.records import ProgramName
from muster_protocol.types import HexId, NodeId


class OwnerParams(Params, frozen=True, kw_only=True):
    """`name`: a program; "" for all."""

    name: str = ""


class BlobParams(Params, frozen=True, kw_only=True):
    """One blob of the program `name`."""

    name: ProgramName
    sha256: Sha256


class PrepareParams(BlobParams, frozen=True, kw_only=True):
    """`lease`: that of a pin which covers the program."""

    size: BlobSize
    lease: HexId


class PinItem(Result, frozen=True, kw_only=True):
    """The pin holds until its stream ends."""

    schema: str = "muster.blob-pin/1"
    lease: str


class CopiesResult(Result, frozen=True, kw_only=True):
    """The hosts with a copy. `is_complete`: they are enough for a version to refer to the blob.
    `copied_bytes`: how far the slowest further copy is. `candidates`: the hosts that can take the
    first copy, the best first."""

    schema: str = "muster.blob-copies/1"
    file: BlobFile
    nodes: list[NodeId]
    is_complete: bool = False
    copied_bytes: int = 0
    candidates: tuple[NodeId, ...] = ()


class BlobRow(Result, frozen=True, kw_only=True):
    """One blob. `hosts` have a copy, `absent` had one and do not reply, and `targets` are to get
    one. `failed`: where the last scrub has failed. `is_complete`: its upload has ended."""

    program: str
    sha256: str
    size: int
    is_complete: bool
    hosts: list[str]
    absent: list[str]
    targets: list[str]
    failed: list[str]


class BlobsResult(Result, frozen=True, kw_only=True):
    """`wanted`: the number of copies that each of these blobs should have. `verifying`: the number
    of copies that wait to be hashed."""

    schema: str = "muster.blobs/1"
    blobs: list[BlobRow]
    wanted: int = 0
    verifying: int = 0


DURABLE_METHODS: Final[Mapping[str, Method]] = {
    "blobs.list": Method(
        "read",
        VIEW_FILTER,
        OwnerParams,
        BlobsResult,
        "List the artifacts and large code of one program or of all, with sizes and hosts.",
        typed="blobs",
    ),
    "blobs.verify": Method("idempotent", ADMIN, OwnerParams, DoneResult),
    "blobs.pin": Method("feed", Right("deploy", "filter"), OwnerParams, PinItem),
    "blobs.prepare": Method("idempotent", DEPLOY_NAME, PrepareParams, CopiesResult),
    "blobs.replicate": Method("idempotent", DEPLOY_NAME, BlobParams, CopiesResult),
    "blobs.locate": Method("read", DEPLOY_NAME, BlobParams, CopiesResult),
}
