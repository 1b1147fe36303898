"""The faults of the harnesses' hosts, as other processes and other hosts see them."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from hostkit.disks import Disk
from hostkit.network import can_make_namespaces, lan
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.errors import LocalError
from testkit.daemons import IN_TIME_S, get, put
from testkit.hosts import LanHost

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.skipif(
        not (can_make_namespaces() and shutil.which("mkfs.ext4")),
        reason="needs root, network namespaces and e2fsprogs",
    ),
]

DISK_BYTES = 400 * 2**20
SILENCE_S = 0.5

STALLS = f"""
import pathlib, sys
from hostkit.disks import Disk
top = pathlib.Path(sys.argv[1])
disk = Disk(top / "disk", {DISK_BYTES}, image=top / "image")
disk.stall()
print("stalled", flush=True)
input()
"""


@pytest.fixture
def host(tmp_path):
    """A host whose state is on a disk of its own. It is off. The second one is a client."""
    with lan(f"faults-{os.getpid()}", 2) as network:
        (node,) = LocalCluster(tmp_path, 1, network=network.network).nodes
        node.prefix = network.prefix(1)
        disk = Disk(node.directory / "state", DISK_BYTES, image=tmp_path / "image")
        with contextlib.closing(LanHost(network, node, disk)) as made:
            yield made


def connect(host, timeout_s=IN_TIME_S):
    with host.lan.at(2):
        return socket.create_connection((host.node.host, host.node.cluster.port), timeout_s)


def writer(directory):
    argv = ["dd", "if=/dev/zero", f"of={directory}/file", "bs=4k", "count=1", "conv=fsync"]
    return subprocess.Popen(argv)


def waiting_writer(directory):
    process = writer(directory)
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(SILENCE_S)
    return process


def test_a_power_cut_closes_no_connection_and_keeps_only_what_was_synced(host):
    host.boot()
    node = host.node.cluster.wait_for_leader()
    put(node, "synced")
    unsynced = host.disk.path / "unsynced"
    with connect(host) as connection:
        unsynced.write_text("lost")
        host.cut_power()
        connection.settimeout(SILENCE_S)
        with pytest.raises(TimeoutError):
            connection.recv(1)
    assert node.process.poll() == node.worker.poll() == -signal.SIGKILL
    assert not unsynced.exists() or unsynced.read_text() != "lost"
    host.boot()
    assert get(node.cluster.wait_for_leader(), "synced") == b"synced"
    connect(host).close()


def test_an_isolated_host_is_silent_until_it_is_reconnected(host):
    with host.network(), socket.create_server((host.node.host, host.node.cluster.port)):
        connect(host).close()
        host.isolate()
        with pytest.raises(TimeoutError):
            connect(host, SILENCE_S)
        host.reconnect()
        connect(host).close()


def test_a_full_disk_refuses_writes_until_it_is_freed(host):
    host.fill_disk(leave_bytes=2**20)
    assert 2**19 < shutil.disk_usage(host.disk.path).free <= 2**20
    host.fill_disk()
    assert writer(host.disk.path).wait(IN_TIME_S) == 1
    host.free_disk()
    assert writer(host.disk.path).wait(IN_TIME_S) == 0


@pytest.mark.parametrize(("end", "code"), [("release_disk", 0), ("cut_power", 1)])
def test_a_stalled_disk_holds_its_writers_and_no_others(host, tmp_path, end, code):
    host.stall_disk()
    waiting = waiting_writer(host.disk.path)
    assert writer(tmp_path).wait(IN_TIME_S) == 0
    with pytest.raises(LocalError, match="release it first"):
        host.fill_disk()
    getattr(host, end)()
    assert waiting.wait(IN_TIME_S) == code
    assert writer(host.disk.path).wait(IN_TIME_S) == 0


def test_a_host_can_be_closed_while_it_waits_for_its_disk(host):
    host.stall_disk()
    host.node.process = waiting_writer(host.disk.path)
    host.close()
    assert not host.node.is_running
    devices = ["losetup", "--associated", host.disk.image]
    wait_for(lambda: not subprocess.check_output(devices), IN_TIME_S, "its loop device stays")


def test_a_stall_ends_at_its_time_limit(host):
    host.disk.stall(at_most_s=2.0)
    assert writer(host.disk.path).wait(IN_TIME_S) == 0


def test_a_stall_ends_when_its_test_is_killed(tmp_path):
    with subprocess.Popen(
        ["unshare", "--mount", sys.executable, "-c", STALLS, tmp_path],
        cwd=Path(__file__).parents[1],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as test:
        assert test.stdout.readline() == b"stalled\n"
        waiting = waiting_writer(f"/proc/{test.pid}/root{tmp_path}/disk")
        os.killpg(test.pid, signal.SIGKILL)
    assert waiting.wait(IN_TIME_S) == 0


@pytest.mark.parametrize("fault", ["stall_disk", "fill_disk", "cut_power"])
def test_a_fault_refuses_another_file_system_at_the_path_of_the_disk(host, tmp_path, fault):
    other = Disk(host.disk.path, DISK_BYTES, image=tmp_path / "other")
    try:
        with pytest.raises(LocalError, match="not the test's own"):
            getattr(host, fault)()
        assert writer(other.path).wait(IN_TIME_S) == 0
    finally:
        other.close()
