"""Which files count as the same one, after a restart, a reboot or a cloning."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from muster.base.file_places import (
    BOOT_ID,
    INTERFACES,
    MACHINE_ID,
    PRODUCT_UUID,
    FilePlace,
    place_of,
)
from muster.base.files import DiskFiles
from muster.base.identity import PLACE_NAME, placed_since

HERE = FilePlace("boot 1", device=8, inode=12, hardware="machine 1")


@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        pytest.param({}, True, id="restart"),
        pytest.param({"hardware": "machine 2"}, True, id="a card is plugged in"),
        pytest.param({"boot": "boot 2", "device": 9}, True, id="reboot"),
        pytest.param({"inode": 13}, False, id="cp"),
        pytest.param({"boot": "boot 2", "inode": 13}, False, id="cp into a container"),
        pytest.param({"device": 9}, False, id="snapshot of the file system"),
        pytest.param({"boot": "boot 2", "hardware": "machine 2"}, False, id="cloned machine"),
    ],
)
def test_a_file_is_told_from_its_copies(changes: dict[str, object], is_same: bool) -> None:
    assert replace(HERE, **changes).is_same_as(HERE) is is_same
    assert replace(HERE, **changes).is_copy_of(HERE) is not is_same


@pytest.mark.parametrize(("before", "after"), [("boot 1", "boot 2"), ("", "")])
def test_a_machine_that_shows_no_hardware_cannot_prove_a_reboot(before: str, after: str) -> None:
    assert not FilePlace(after, 8, 12, "").is_same_as(FilePlace(before, 8, 12, ""))
    assert not FilePlace("boot 2", 8, 12, "").is_copy_of(FilePlace(before, 8, 12, ""))


def _write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(f"{text}\n")


def _interface(name: str, address: str, *marks: str, peer: str = "1") -> dict[str, str]:
    files = {"address": address, "type": "1", "ifindex": "1", "iflink": peer}
    files |= dict.fromkeys(marks, "")
    return {f"{INTERFACES}/{name}/{file}": text for file, text in files.items()}


@pytest.mark.parametrize(
    "card", [_interface("eth0", "a", "device"), _interface("eth0", "a", peer="7")]
)
@pytest.mark.parametrize(
    ("changes", "is_same"),
    [
        (_interface("podman0", "b") | _interface("veth0", "c", "master", peer="9"), True),
        ({f"{INTERFACES}/eth0/address": "b"}, False),
        ({PRODUCT_UUID: "2"}, False),
        ({MACHINE_ID: "2"}, False),
    ],
)
def test_a_reboot_keeps_the_cards_and_ids_of_a_machine(
    tmp_path: Path, card: dict[str, str], changes: dict[str, str], is_same: bool
) -> None:
    _write(tmp_path, {BOOT_ID: "1", PRODUCT_UUID: "1", MACHINE_ID: "1", **card})
    before = place_of(tmp_path, tmp_path)
    _write(tmp_path, {BOOT_ID: "2", **changes})
    assert place_of(tmp_path, tmp_path).is_same_as(before) is is_same


def test_a_copied_state_directory_is_younger_than_its_original(tmp_path: Path) -> None:
    files = DiskFiles(tmp_path / "state")
    assert placed_since(files, HERE, wall=100.0) == 100
    assert placed_since(files, replace(HERE, boot="boot 2"), wall=200.0) == 100
    copy = replace(HERE, inode=13)
    assert placed_since(files, copy, wall=50.0) == 101, "its clock is behind"
    assert placed_since(files, copy, wall=300.0) == 101
    (tmp_path / "state" / PLACE_NAME).write_bytes(b"\xff")
    assert placed_since(files, copy, wall=400.0) == 400
    files.close()
