"""Accidents with the disks, files and hosts of running daemons, and the daemons' reactions."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.disks import Disk
from integration.conftest import fresh_network
from muster.base.disk_space import ENOUGH_BYTES, LOW_BYTES
from muster.client.errors import RequestError
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.control.store import KvPutParams
from muster_protocol.errors import MusterError
from testkit.daemons import IN_TIME_S, get, put, verdict
from testkit.file_systems import public_directory

NOBODY = 65534
TMPFS_BYTES = ENOUGH_BYTES + 32 * 2**20

Disks = dict[LocalNode, Disk]

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.xdist_group("accidents"),
    pytest.mark.skipif(os.geteuid() != 0, reason="mounts, and daemons of another user"),
]


@pytest.fixture(scope="module")
def disks(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Disks]:
    """Three nodes whose state directories are small file systems. Each test leaves them well."""
    cluster = LocalCluster(tmp_path_factory.mktemp("disks"), 3, network=fresh_network())
    with contextlib.ExitStack() as stack, cluster:
        made = {}
        for node in cluster.nodes:
            made[node] = Disk(node.directory / "state", TMPFS_BYTES)
            stack.callback(made[node].close)
        cluster.start()
        cluster.wait_for_leader()
        yield made


def problems(node: LocalNode) -> str:
    status = ask(node, "status")
    return " | ".join(problem.what for problem in status.problems) if status is not None else ""


def is_refused(node: LocalNode) -> bool:
    try:
        with node.client(5.0) as client:
            client.call("kv.put", KvPutParams(key="refused", value=b"1"))
    except RequestError as error:
        return "read-only" in str(error)
    except MusterError:
        return False
    return False


def all_healthy(cluster: LocalCluster) -> bool:
    return all(verdict(node) == "HEALTHY" for node in cluster.nodes)


def test_a_disk_that_fills_while_its_node_is_written_to(disks: Disks) -> None:
    """One: nobody notices. Two: read-only, and reported. Free space: all as before, by itself."""
    one, two, three = disks
    put(one, "before")
    disks[two].fill()
    for number in range(50):
        put(one, f"while/{number}")
    wait_for(lambda: "the disk of n2 is full" in problems(two), IN_TIME_S, "not reported")
    disks[three].fill()
    wait_for(lambda: all(is_refused(node) for node in disks), IN_TIME_S, "not read-only")
    assert get(one, "before") == b"before"
    wait_for(lambda: "the disks of n2, n3 are full" in problems(one), IN_TIME_S, "not reported")
    disks[two].free()
    disks[three].free()
    wait_for(lambda: all_healthy(two.cluster), 60.0, "not as before")
    put(three, "after")
    for node in disks:
        assert get(node, "while/49") == b"while/49"
        assert node.is_running
        assert "Traceback" not in node.log()


def test_a_daemon_that_is_killed_on_a_full_disk_starts_there(disks: Disks) -> None:
    one, two, _ = disks
    disks[two].fill()
    put(one, "k")
    two.kill()
    two.start()
    wait_for(lambda: "the disk of n2 is full" in problems(two), IN_TIME_S, "it does not start")
    disks[two].free()
    wait_for(lambda: all_healthy(two.cluster), 60.0, "not as before")
    assert get(two, "k") == b"k"


def test_little_space_is_reported_before_there_is_none(disks: Disks) -> None:
    _, two, _ = disks
    disks[two].fill(leave_bytes=LOW_BYTES - 2**20)
    wait_for(lambda: "the disk of n2 is full" in problems(two), IN_TIME_S, "not reported")
    disks[two].free()
    wait_for(lambda: all_healthy(two.cluster), IN_TIME_S, "not as before")


def test_a_state_directory_that_is_mounted_read_only_is_reported_at_the_start(
    disks: Disks,
) -> None:
    _, two, _ = disks
    state = two.directory / "state"
    two.stop()
    subprocess.run(["mount", "-o", "remount,ro", str(state)], check=True)
    two.start()
    assert two.wait() == 74
    assert "Read-only file system" in two.log().splitlines()[-1]
    subprocess.run(["mount", "-o", "remount,rw", str(state)], check=True)
    two.start()
    wait_for(lambda: all_healthy(two.cluster), 60.0, "not as before")


# --- a file fails under a running daemon --------------------------------------------------------


@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is missing")
@pytest.mark.parametrize(
    ("call", "error", "told"),
    [
        ("fdatasync", "EIO", "Input/output error"),
        ("write", "EROFS", "Read-only file system"),
    ],
)
def test_a_journal_that_cannot_be_written_ends_its_node_which_says_which_file(
    cluster: LocalCluster, call: str, error: str, told: str
) -> None:
    node = cluster.nodes[1]
    journal = node.directory / "state" / "journal-00000001.seg"
    tracer = subprocess.Popen(
        ["strace", "-f", "-qq", "-o", "/dev/null", "-p", str(node.pid), "-P", str(journal),
         "-e", f"inject={call}:error={error}"],
        stdin=subprocess.DEVNULL,
    )  # fmt: skip
    try:
        others = [cluster.nodes[0], cluster.nodes[2]]
        wait_for(lambda: ended_by_a_write(node, others[0]), IN_TIME_S, "it goes on")
        assert node.wait() == 74
        assert f"{journal}: {told}" in node.log().splitlines()[-1]
    finally:
        tracer.terminate()
        tracer.wait()
    put(others[1], "goes/on")
    node.start()
    wait_for(lambda: all_healthy(cluster), 60.0, "not as before")
    assert get(node, "goes/on") == b"goes/on"


def ended_by_a_write(node: LocalNode, through: LocalNode) -> bool:
    put(through, "k")
    return not node.is_running


# --- modes and owners ---------------------------------------------------------------------------


@pytest.fixture(scope="module")
def as_nobody() -> Iterator[LocalCluster]:
    """A node alone that runs as a user without any right. Not below pytest's own directory: that is
    closed to other users, and opened in vain, as each run of pytest that begins closes it again."""
    with (
        public_directory() as directory,
        LocalCluster(Path(directory), 1, network=fresh_network()) as cluster,
    ):
        cluster.directory.chmod(0o755)
        (node,) = cluster.nodes
        node.prefix = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups",
                       "--pdeathsig=KILL")  # fmt: skip
        for path in (node.directory, cluster.secret_file, node.config_path):
            os.chown(path, NOBODY, NOBODY)
        cluster.start()
        cluster.wait_for_leader()
        put(node, "before")
        yield cluster


def start_again(node: LocalNode) -> None:
    node.start()
    wait_for(lambda: verdict(node) == "HEALTHY", IN_TIME_S, "it does not come back")


def test_a_state_directory_of_another_owner_is_refused_and_named(as_nobody: LocalCluster) -> None:
    (node,) = as_nobody.nodes
    state = node.directory / "state"
    node.stop()
    os.chown(state, 0, 0)
    node.start()
    assert node.wait() == 74
    last = node.log().splitlines()[-1]
    assert str(state) in last
    assert "Permission denied" in last
    os.chown(state, NOBODY, NOBODY)
    start_again(node)
    assert get(node, "before") == b"before"


def test_a_file_that_may_not_be_read_is_refused_and_named(as_nobody: LocalCluster) -> None:
    (node,) = as_nobody.nodes
    journal = node.directory / "state" / "journal-00000001.seg"
    node.stop()
    os.chown(journal, 0, 0)
    node.start()
    assert node.wait() == 74
    assert f"{journal}: Permission denied" in node.log().splitlines()[-1]
    os.chown(journal, NOBODY, NOBODY)
    start_again(node)
    assert get(node, "before") == b"before"


def test_a_directory_that_is_closed_under_a_running_daemon_ends_it_and_loses_nothing(
    as_nobody: LocalCluster,
) -> None:
    """With each sync it checks whether the file that it writes is still the one of that name."""
    (node,) = as_nobody.nodes
    state = node.directory / "state"
    state.chmod(0o000)

    def ended() -> bool:
        with node.client(2.0) as client, contextlib.suppress(MusterError):
            client.call("kv.put", KvPutParams(key="while/closed", value=b"1"))
        return not node.is_running

    wait_for(ended, IN_TIME_S, "it goes on")
    for _ in range(2):
        assert node.wait() == 74
        assert "Permission denied" in node.log().splitlines()[-1]
        node.start()
    assert node.wait() == 74
    state.chmod(0o700)
    start_again(node)
    assert get(node, "before") == b"before"


def test_a_secret_that_others_may_read_is_refused_by_a_reload_and_keeps_the_old_one(
    cluster: LocalCluster,
) -> None:
    node = cluster.nodes[0]
    cluster.secret_file.chmod(0o644)
    node.signal(signal.SIGHUP)
    wait_for(lambda: "daemon.reload.refused" in node.log(), IN_TIME_S, "not reported")
    put(node, "goes/on")
    node.stop()
    node.start()
    assert node.wait() == 78
    assert "chmod 600" in node.log().splitlines()[-1]
    cluster.secret_file.chmod(0o600)
    node.start()
    wait_for(lambda: all_healthy(cluster), 60.0, "not as before")


# --- the host's identity ------------------------------------------------------------------------


def test_another_machine_id_is_reported_and_nothing_else(
    lone_node: LocalNode, tmp_path: Path
) -> None:
    node = lone_node
    node.stop()
    other = tmp_path / "machine-id"
    other.write_text("f" * 32 + "\n")
    script = f'mount --bind {other} /etc/machine-id && exec "$@"'
    node.prefix = ("unshare", "--mount", "sh", "-c", script, "sh")
    node.start()
    wait_for(lambda: all_healthy(node.cluster), 60.0, "not healthy")
    assert "identity.machine.changed" in node.log()
    assert "move the directory away" in node.log()
    put(node, "k")
    assert get(node, "k") == b"k"
