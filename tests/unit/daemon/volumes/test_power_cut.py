"""A host loses its power while snapshots arrive. This needs root, to mount disks.

The disk is a file on XFS, which copies it at one moment (a reflink). That replica is what a power
cut leaves, and it becomes a disk of its own. A loop device that was used before may show old
contents, so each disk has a new one.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import pytest

from muster.volumes.channel import End
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.replica import replay_journal, store_snapshot, write
from muster_protocol.programs.records import VolumeVersion
from testkit.snapshots import change, picture, view

PICTURES = 12
LOOP_ADD = 0x4C80
LOOP_REMOVE = 0x4C81
NUMBERS = itertools.count(os.getpid() % 10_000 * 100 + 1000)

pytestmark = pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("mkfs.xfs") or not Path("/dev/loop-control").exists(),
    reason="needs root, mkfs.xfs and loop devices",
)


def run(*words: object) -> None:
    subprocess.run([str(word) for word in words], check=True, capture_output=True)


class Mounts:
    """A process with mounts of its own. Other tests make namespaces, which would keep copies of our
    mounts, and the disks busy.

    pytest itself must not move to another namespace: its main thread would then have a working
    directory of its own, and `os.chdir` would change nothing for its other threads.
    """

    def __init__(self, pid: int) -> None:
        self._pid = pid

    @contextlib.contextmanager
    def mounted(self, image: Path) -> Iterator[Path]:
        """The disk in this file, with a loop device that nobody has used before."""
        directory = image.with_suffix(".mount")
        number = next(NUMBERS)
        directory.mkdir()
        there = "nsenter", f"--mount=/proc/{self._pid}/ns/mnt"
        with open("/dev/loop-control", "rb") as control, contextlib.ExitStack() as stack:
            fcntl.ioctl(control, LOOP_ADD, number)
            stack.callback(fcntl.ioctl, control, LOOP_REMOVE, number)
            run("losetup", f"/dev/loop{number}", image)
            stack.callback(run, "losetup", "--detach", f"/dev/loop{number}")
            run(*there, "mount", f"/dev/loop{number}", directory)
            stack.callback(run, *there, "umount", directory)
            yield Path(f"/proc/{self._pid}/root", *directory.parts[1:])


@pytest.fixture(name="mounts", scope="module")
def make_mounts() -> Iterator[Mounts]:
    command = ["unshare", "--mount", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as keeper:
        assert keeper.stdout is not None
        assert keeper.stdout.readline() == b"\n"
        yield Mounts(keeper.pid)


@pytest.fixture(name="disks", scope="module")
def make_disks(mounts: Mounts, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    image = tmp_path_factory.mktemp("power") / "xfs"
    run("truncate", "--size=1G", image)
    run("mkfs.xfs", "-q", "-m", "reflink=1", image)
    with mounts.mounted(image) as directory:
        yield directory


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(50))
def test_a_power_cut_leaves_a_complete_snapshot_and_none_that_was_confirmed_is_lost(
    mounts: Mounts, disks: Path, tmp_path: Path, seed: int
) -> None:
    random = Random(seed)
    source = tmp_path / "source"
    source.mkdir()
    snapshots = []
    views = [{}]
    for _ in range(PICTURES):
        change(source, random, 20)
        snapshots.append(picture(views[-1], source))
        views.append(view(source))
    disk = disks / f"{seed}"
    left = disks / f"{seed}-left"
    run("truncate", "--size=64M", disk)
    run("mkfs.ext4", "-q", disk)
    try:
        with mounts.mounted(disk) as directory:
            metadata = VolumeMetadata(directory / "wiki")
            metadata.directory.mkdir()
            metadata.path.mkdir()
            write(metadata.directory, snapshots[0])
            metadata.write(VolumeState(VolumeVersion(1, 1)))
            answers, ours = os.pipe()
            pid = os.fork()
            if not pid:
                with contextlib.suppress(BaseException):  # the fork must not go on as a test
                    for number in range(2, PICTURES + 1):
                        store_snapshot(
                            metadata,
                            snapshots[number - 1],
                            partial(End, VolumeVersion(1, number), 5.0),
                        )
                        os.write(ours, bytes([number]))
                        replay_journal(metadata)
                    os._exit(0)
                os._exit(1)
            os.close(ours)
            time.sleep(random.random() * 0.5)
            os.set_blocking(answers, False)
            confirmed = 1
            with contextlib.suppress(BlockingIOError):
                confirmed = max(os.read(answers, PICTURES), default=1)
            run("cp", "--reflink=always", disk, left)
            os.kill(pid, signal.SIGKILL)
            assert os.waitpid(pid, 0)[1] in (0, signal.SIGKILL)
            os.close(answers)
        with mounts.mounted(left) as directory:
            metadata = VolumeMetadata(directory / "wiki")
            replay_journal(metadata)
            number = metadata.read().mark.number
            assert number >= confirmed
            assert view(metadata.directory) == views[number]
    finally:
        disk.unlink()
        left.unlink(missing_ok=True)
