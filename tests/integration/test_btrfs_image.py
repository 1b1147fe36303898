"""The options with which an image is created and mounted."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from muster.volumes.btrfs import allocation, mounting, subvolumes
from muster.volumes.btrfs.image import Image, why_no_image
from muster.volumes.btrfs.tools import run
from muster_protocol.errors import LocalError

pytestmark = pytest.mark.slow

SIZE_BYTES = 256 * 2**20


@pytest.fixture
def new_image(tmp_path):
    if reason := why_no_image(tmp_path / "volume", 2 * SIZE_BYTES):
        pytest.skip(reason)

    def create(name: str, *, nocow: bool = False) -> Path:
        folder = tmp_path / name
        folder.mkdir()
        Image(folder, folder / "top").create(SIZE_BYTES, nocow=nocow)
        Image(folder, folder / "top").mount()
        return folder / "top"

    yield create
    for top in tmp_path.glob("*/top"):
        mounting.release(top)


def replicate(source: Path, target: Path, name: str, *options: str | Path) -> int:
    """Returns the size of the stream."""
    subvolumes.snapshot(source / "live", source / name, read_only=True)
    stream = run("btrfs", "send", *options, source / name)
    subprocess.run(["btrfs", "receive", target], input=stream, check=True)
    return len(stream)


@pytest.mark.parametrize("nocow", [False, True])
def test_a_failback_with_a_reflink_and_an_overwrite_is_small(new_image, nocow):
    first = new_image("first", nocow=nocow)
    second = new_image("second", nocow=nocow)
    content = os.urandom(2**20)
    subvolumes.create(first / "live")
    (first / "live/table").write_bytes(content)
    replicate(first, second, "1")

    subvolumes.snapshot(second / "1", second / "live", read_only=False)
    run("cp", "--reflink=always", second / "live/table", second / "live/clone")
    with (second / "live/table").open("r+b") as file:
        file.write(b"new")

    subvolumes.snapshot_as_received(first / "1", first / "parent")
    assert replicate(second, first, "2", "-p", second / "1") < len(content) / 4
    assert (first / "2/table").read_bytes() == b"new" + content[3:]
    assert (first / "2/clone").read_bytes() == content
    for path in (second / "live/table", first / "2/table", first / "2/clone"):
        assert (b"C" in run("lsattr", path).split()[0]) == nocow


def test_an_image_is_created_although_mkfs_fails_once(new_image, tmp_path, monkeypatch):
    failing = tmp_path / "mkfs.btrfs"
    failing.write_text('#!/bin/sh\nrm "$0"; exit 1\n')
    failing.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    assert new_image("only").is_mount()
    assert not failing.exists()


def test_an_image_holds_the_longest_symbolic_link(new_image):
    link = new_image("only") / "link"
    link.symlink_to("x" * 4095)
    assert link.lstat().st_size == 4095


def test_the_tree_log_is_switched_while_the_image_keeps_its_other_options(new_image):
    top = new_image("only", nocow=True)

    def options():
        return set(run("findmnt", "--noheadings", "--output=OPTIONS", top).strip().split(b","))

    before = options()
    Image(top.parent, top).set_tree_log(is_on=True)
    assert options() ^ before == {b"notreelog"}
    Image(top.parent, top).set_tree_log(is_on=False)
    assert options() == before


def test_a_moved_file_has_one_name_after_a_power_cut(new_image):
    top = new_image("only")
    live = top / "live"
    subvolumes.create(live)
    (live / "uploads").mkdir()
    (live / "incoming").write_text("first")
    subvolumes.snapshot(live, top / "1", read_only=True)
    (live / "incoming").rename(live / "uploads/1")
    run("sync", live / "uploads")

    image = Image(top.parent, top)
    at_the_cut = top.with_name("at-the-cut")
    run("cp", image.file, at_the_cut)
    mounting.release(top)
    at_the_cut.replace(image.file)
    image.mount()

    (live / "incoming").write_text("second")
    assert (live / "uploads/1").read_text() == "first"


@pytest.mark.usefixtures("new_image")
@pytest.mark.skipif(not shutil.which("mkfs.xfs"), reason="needs mkfs.xfs")
def test_an_image_with_a_hole_grows_on_xfs_with_less_free_space_than_its_size(tmp_path):
    disk, folder = tmp_path / "disk", tmp_path / "xfs"
    folder.mkdir()
    run("truncate", "--size=2G", disk)
    run("mkfs.xfs", "-q", disk)
    run("mount", "-o", "loop", disk, folder)
    image = Image(folder, folder / "top")
    try:
        image.create(1100 * 2**20)
        image.mount()
        run("fallocate", "--punch-hole", "--offset=900M", "--length=50M", image.file)
        image.grow(1300 * 2**20)
        assert image.file.stat().st_blocks * 512 >= image.file.stat().st_size == 1300 * 2**20
    finally:
        mounting.release(image.top)
        run("umount", "--lazy", folder)


def test_an_allocation_without_effect_is_not_repeated_and_gets_advice(new_image, monkeypatch):
    sizes = []

    def like_zfs(file, _mode, start, length):
        sizes.append(start.value + length.value)
        os.ftruncate(file, max(sizes[-1], os.fstat(file).st_size))

    monkeypatch.setattr(allocation.libc, "fallocate64", like_zfs)
    top = new_image("a")
    image = Image(top.parent, top)
    image.grow(SIZE_BYTES)
    sizes.clear()
    image.grow(SIZE_BYTES)
    assert not sizes
    monkeypatch.setattr(allocation, "HOST_RESERVE_BYTES", 2**60)
    with pytest.raises(LocalError, match="give the dataset a refreservation"):
        image.grow(SIZE_BYTES)
