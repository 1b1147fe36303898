"""Reads the configuration of a container image, which is the same for OCI and for Docker."""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import PushedImage

CONFIGURATION_BYTES_MAX: Final = 4 * 2**20
"""Podman reads no larger one."""


class _Layers(msgspec.Struct, frozen=True):
    diff_ids: tuple[Annotated[str, msgspec.Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")], ...]


class _Configuration(msgspec.Struct, frozen=True):
    architecture: str
    os: str
    rootfs: _Layers


def described(configuration: bytes) -> PushedImage:
    """The image that has this configuration. Errors: UsageError."""
    if len(configuration) > CONFIGURATION_BYTES_MAX:
        raise UsageError(f"its configuration has over {CONFIGURATION_BYTES_MAX >> 20} MiB")
    try:
        found = msgspec.json.decode(configuration, type=_Configuration)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise UsageError(f"its configuration is not valid: {error}") from error
    if found.os != "linux":
        raise UsageError(f"it is built for {found.os!r}, not for Linux")
    return PushedImage(
        id=hashlib.sha256(configuration).hexdigest(),
        architecture=found.architecture,
        layers=tuple(each.removeprefix("sha256:") for each in found.rootfs.diff_ids),
    )
