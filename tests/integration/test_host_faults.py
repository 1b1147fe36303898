"""The faults of the kit's hosts, as other processes and other hosts see them."""

import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from hostkit import faults
from hostkit.disks import Disk
from hostkit.host import Service
from hostkit.waiting import until
from muster_protocol.errors import LocalError
from testkit.daemons import IN_TIME_S, get, put

pytestmark = [pytest.mark.integration, pytest.mark.root]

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
def host(lab):
    """A host with a disk of its own. It runs no service."""
    (host,) = lab.namespaces(1, disk_bytes=DISK_BYTES, services=(), boots=False)
    host.boot()
    return host


def connect(host, timeout_s=IN_TIME_S):
    return socket.create_connection((host.address, host.node.cluster.port), timeout_s)


def writer(directory):
    argv = ["dd", "if=/dev/zero", f"of={directory}/file", "bs=4k", "count=1", "conv=fsync"]
    return subprocess.Popen(argv)


def waiting_writer(directory):
    process = writer(directory)
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(SILENCE_S)
    return process


def test_a_power_cut_closes_no_connection_and_keeps_only_what_was_synced(host):
    host.start(Service.DAEMON)
    host.start(Service.WORKER)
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
    host.start(Service.DAEMON)
    assert get(node.cluster.wait_for_leader(), "synced") == b"synced"
    connect(host).close()


def test_an_isolated_host_is_silent_until_it_is_reconnected(host):
    with host.network():
        server = socket.create_server((host.address, host.node.cluster.port))
    with server:
        connect(host).close()
        host.isolate()
        with pytest.raises(TimeoutError):
            connect(host, SILENCE_S)
        host.reconnect()
        connect(host).close()


def test_a_full_disk_refuses_writes_until_it_is_freed(host):
    host.disk.fill(leave_bytes=2**20)
    assert 2**19 < shutil.disk_usage(host.disk.path).free <= 2**20
    host.disk.fill()
    assert writer(host.disk.path).wait(IN_TIME_S) == 1
    host.disk.free()
    assert writer(host.disk.path).wait(IN_TIME_S) == 0


@pytest.mark.parametrize(
    ("end", "code"), [(lambda x: x.disk.release(), 0), (lambda x: x.cut_power(), 1)]
)
def test_a_stalled_disk_holds_its_writers_and_no_others(host, tmp_path, end, code):
    host.disk.stall()
    waiting = waiting_writer(host.disk.path)
    assert writer(tmp_path).wait(IN_TIME_S) == 0
    with pytest.raises(LocalError, match="release it first"):
        host.disk.fill()
    end(host)
    assert waiting.wait(IN_TIME_S) == code
    assert writer(host.disk.path).wait(IN_TIME_S) == 0


def test_a_host_can_be_closed_while_it_waits_for_its_disk(host):
    host.disk.stall()
    host.node.process = waiting_writer(host.disk.path)
    host.close()
    assert not host.node.is_running
    devices = ["losetup", "--associated", host.disk.image]
    until(lambda: not subprocess.check_output(devices), "its loop device stays", IN_TIME_S)


def test_a_stall_ends_at_its_time_limit(host):
    host.disk.stall(at_most_s=2.0)
    assert writer(host.disk.path).wait(IN_TIME_S) == 0


@pytest.mark.usefixtures("lab")  # it skips the test on a machine that cannot mount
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


@pytest.mark.parametrize(
    "fault", [faults.STALLED_DISK, faults.FULL_DISK, faults.POWER_CUT], ids=str
)
def test_a_fault_refuses_another_file_system_at_the_path_of_the_disk(host, tmp_path, fault):
    other = Disk(host.disk.path, DISK_BYTES, image=tmp_path / "other")
    try:
        with pytest.raises(LocalError, match="not the test's own"):
            fault.begin(host)
        assert writer(other.path).wait(IN_TIME_S) == 0
    finally:
        other.close()
