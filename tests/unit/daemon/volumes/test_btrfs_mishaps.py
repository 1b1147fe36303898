"""An image survives what operators and their tools do to it."""

from __future__ import annotations

import contextlib
import os
import shutil

import pytest
from msgspec.structs import replace

from muster.volumes.btrfs import subvolumes
from muster.volumes.btrfs.upkeep import Upkeep
from testkit.engines import Host, three_hosts

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture
def hosts(tmp_path):
    with three_hosts(tmp_path, "btrfs") as hosts:
        hosts[0].prepare(1)
        (hosts[0].data / "file").write_text("first")
        yield hosts


@contextlib.contextmanager
def upkeep_of(host):
    with host.stored() as engine, contextlib.closing(Upkeep(engine.store, host.begin())) as upkeep:
        yield upkeep


def tend(host):
    with upkeep_of(host) as upkeep:
        return upkeep.tend_live(os.getpid())


def top_of(host):
    (top,) = host.folder.glob("run/muster-volumes/*")
    return top


def test_an_image_on_a_full_btrfs_disk_takes_writes(hosts):
    disk = hosts[0]
    disk.rules = replace(disk.rules, size_bytes=600 * MIB)
    tend(disk)
    host = Host(disk.data / "host", "btrfs")
    try:
        host.prepare(1)
        for number in range(4):
            (host.data / "file").write_bytes(bytes(70 * MIB))
            subvolumes.sync(host.data)
            if not number:
                with (disk.data / "log").open("wb") as log:
                    os.posix_fallocate(log.fileno(), 0, shutil.disk_usage(disk.data).free - 9 * MIB)
        assert tend(host).warning == ""
    finally:
        host.reboot()
