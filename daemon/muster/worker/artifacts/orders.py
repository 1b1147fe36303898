"""The worker and its child exchange these messages. After an upgrade, their releases differ."""

from __future__ import annotations

import enum

import msgspec


class Order(msgspec.Struct, frozen=True, kw_only=True):
    """Unpack a blob in the directory `stage`, then rename that to `target` for the user `uid`."""

    socket: str
    node: str
    owner: str
    digest: str
    size: int
    is_code: bool
    stage: str
    target: str
    uid: int
    verifies: bool = False
    """Check and repair the files in `target` instead. `size` is then 0, and `is_code` unknown."""
    layers: tuple[tuple[str, int], ...] | None = None
    """The blob is the configuration of an image. Load it into Podman, with the layers that have
    these digests and sizes."""


class Exit(enum.IntEnum):
    """The child's exit codes."""

    OK = 0
    FAILED = 1
    UNREACHABLE = 3
    NO_SPACE = 4
    REPAIRED = 5
    DAMAGED = 6
    """Files differ from the blob, and could not be replaced."""
