"""The control method behind `muster export`. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from muster_protocol.control.bases import Method, Params, Result, Right


class DeclarationsParams(Params, frozen=True, kw_only=True):
    """`name`: only this program, with its queue if it is a pool; "" for all."""

    name: str = ""


class DeclarationItem(Result, frozen=True, kw_only=True):
    """One program. `record` is the stored `Program` in MessagePack, so that an older client can
    notice fields that it does not know. It is empty if the caller may only view the program."""

    schema: str = "muster.declaration/1"
    name: str
    record: bytes = b""


DECLARATION_METHODS: Final[Mapping[str, Method]] = {
    "programs.export": Method(
        "items",
        Right("deploy", "filter"),
        DeclarationsParams,
        DeclarationItem,
        "Read the stored declarations of programs, without the contents of their secrets.",
        "export_programs",
    ),
}
