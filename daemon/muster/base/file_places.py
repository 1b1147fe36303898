"""Tells a file from its copies, also from the one on the disk of a cloned machine.

A clone has all the contents of its original, so no content can tell them apart. Two things can:

- One kernel gives different files different device or inode numbers.
- After a reboot, the file has its inode number, and the machine has its hardware. A hypervisor
  gives a clone another UUID and other MAC addresses, so that the two can share a network.

An unreadable value counts as different. Callers then wait for other proof.
"""

from __future__ import annotations

import hashlib
import os
from pathlib import Path
from typing import Final

import msgspec

BOOT_ID: Final = "proc/sys/kernel/random/boot_id"
MACHINE_ID: Final = "etc/machine-id"
PRODUCT_UUID: Final = "sys/class/dmi/id/product_uuid"
INTERFACES: Final = "sys/class/net"
ETHERNET: Final = "1"
"""ARPHRD_ETHER. Tunnels and the loopback have the same address on every host."""


class FilePlace(msgspec.Struct, frozen=True):
    """Where a file was at one time. `hardware`: a digest; "" if the machine shows none."""

    boot: str
    device: int
    inode: int
    hardware: str

    def is_same_as(self, earlier: FilePlace) -> bool:
        """Whether this is provably that file, and no copy of it."""
        if self.inode != earlier.inode:
            return False
        if self.boot and self.boot == earlier.boot:
            return self.device == earlier.device
        return bool(self.hardware) and self.hardware == earlier.hardware

    def is_copy_of(self, earlier: FilePlace) -> bool:
        """Whether this is provably another file. Without hardware, a reboot is neither."""
        is_unknown = self.inode == earlier.inode and not (self.hardware or earlier.hardware)
        return not self.is_same_as(earlier) and not (is_unknown and self.boot != earlier.boot)


def place_of(file: int | Path, root: Path = Path("/")) -> FilePlace:
    """The present place of a file or directory. Errors: OSError."""
    status = os.stat(file)  # noqa: PTH116 (it may be a descriptor)
    return FilePlace(_text(root / BOOT_ID), status.st_dev, status.st_ino, _hardware(root))


def _hardware(root: Path) -> str:
    interfaces = sorted((root / INTERFACES).glob("*"))
    cards = [each for each in interfaces if (each / "device").exists()]
    cards = cards or [each for each in interfaces if _leaves_container(each)]
    marks = [_text(root / PRODUCT_UUID), *sorted({_text(each / "address") for each in cards})]
    if not any(marks):
        return ""
    return hashlib.sha256(" ".join([_text(root / MACHINE_ID), *marks]).encode()).hexdigest()


def _leaves_container(interface: Path) -> bool:
    """Whether this is the card of a host that is a container. Those of its own are on bridges."""
    has_peer = _text(interface / "iflink") != _text(interface / "ifindex")
    is_bridged = (interface / "master").exists()
    return has_peer and not is_bridged and _text(interface / "type") == ETHERNET


def _text(path: Path) -> str:
    try:
        return path.read_text(errors="replace").strip()
    except OSError:  # this host lacks it, or only root may read it
        return ""
