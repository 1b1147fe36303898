"""The configuration files and the processes of a local cluster."""

from __future__ import annotations

import os
from pathlib import Path

import psutil
import pytest

from integration.conftest import fresh_network
from muster.base.config.load import ConfigHost, load_config
from muster.base.files import DiskFiles
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.errors import LocalError
from testkit import daemons
from testkit.commandline import muster


def test_settings_of_any_section_stand_beside_those_of_the_cluster(tmp_path: Path) -> None:
    settings: dict[str, dict[str, object]] = {
        "cluster": {"voters": 3, "replace_voter_after_s": 10.0},
        "recorder": {"enabled": False},
        "http": {"port": 0},
    }
    cluster = LocalCluster(tmp_path / 'a "ü" \\ b', 4, founders=3, settings=settings)
    node = cluster.nodes[3]
    loaded = load_config(node.config_path, flags={}, host=ConfigHost({}, 0, "host")).config
    assert loaded.cluster.voters == 3
    assert loaded.cluster.replace_voter_after_s == 10.0
    assert loaded.cluster.join == ("127.0.0.1", "127.0.0.2", "127.0.0.3", "127.0.0.4")
    assert loaded.cluster.secret_file == str(cluster.secret_file)
    assert not loaded.recorder.enabled
    assert (loaded.http.bind, loaded.http.port) == ("127.0.0.4", 0)
    assert loaded.node.name == "n4"


def test_the_users_of_programs_can_enter_a_node_whatever_the_umask_is(tmp_path: Path) -> None:
    previous = os.umask(0o077)
    try:
        (node,) = LocalCluster(tmp_path, 1).nodes
    finally:
        os.umask(previous)
    assert node.directory.stat().st_mode & 0o777 == 0o711


def test_the_first_nodes_found_the_cluster_and_the_others_join(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path, 3, founders=2)
    texts = [node.config_path.read_text() for node in cluster.nodes]
    founders = [line for text in texts for line in text.splitlines() if "expect" in line]
    assert founders == [f"bootstrap_expect = {count}" for count in (2, 2, 0)]


@pytest.mark.slow
def test_a_daemon_that_gives_up_is_named_with_its_reason(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, 1, settings={"node": {"port": 1, "bind": "127.0.0.300"}}) as one:
        one.start()
        with pytest.raises(LocalError, match=r"n1 has ended: .*127\.0\.0\.300"):
            one.wait_for_leader()


@pytest.mark.slow
def test_a_program_that_stops_slowly_leaves_no_process_behind(tmp_path: Path) -> None:
    ready = tmp_path / "ready"
    settings = {"cluster": {"failover": "90s"}}  # so the lease outlasts a slow stop of the daemon
    with LocalCluster(tmp_path, 1, network=fresh_network(), settings=settings) as cluster:
        node = daemons.with_workers(cluster)
        command = "sh", "-c", f"trap '' TERM; touch {ready}; sleep 300"
        daemons.muster(node, "run", "--name", "slow", "--stop-after", "5m", "--", *command)
        wait_for(ready.exists, daemons.IN_TIME_S, "it does not start")
        with pytest.raises(LocalError, match="on n1 did not stop in 1 s"):
            cluster.close(timeout_s=1)
        assert None not in [each.poll() for each in (node.process, node.worker, node.keeper)]


def test_a_node_keeps_its_socket_when_another_one_is_exported_for_the_client(
    tmp_path: Path,
) -> None:
    node = LocalCluster(tmp_path, 2).nodes[1]
    host = ConfigHost({"MUSTER_SOCKET": f"{tmp_path}/n1/muster.sock"}, 0, "host")
    assert load_config(node.config_path, host=host).config.control.socket == str(node.socket)


def test_a_node_that_does_not_answer_but_lives_is_left_alone(tmp_path: Path) -> None:
    node = LocalCluster(tmp_path, 1).nodes[0]
    files = DiskFiles(node.directory / "state")  # as its daemon has them
    outcome = muster("dev", "--dir", str(tmp_path))
    files.close()
    assert (outcome.code, outcome.stderr) == (1, f"muster: a cluster already runs in {tmp_path}\n")


def test_programs_find_the_node_that_runs_them(tmp_path: Path) -> None:
    node = LocalCluster(tmp_path, 1).nodes[0]
    node.prefix = ("sh", "-c", "echo $MUSTER_SOCKET", "sh")
    node.start_worker()
    assert node.worker is not None
    node.worker.wait()
    node.kill_keeper()
    assert node.log() == f"{node.socket}\n"


def test_a_worker_starts_again_while_its_daemon_runs(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        node.prefix = ("sh", "-c", "exec sleep 60", "sh")
        node.start_host()
        first = node.worker
        node.restart_ended_worker()
        assert node.worker is first
        assert first is not None
        first.kill()
        first.wait()
        node.restart_ended_worker()
        assert node.worker is not first
        node.kill_host()
        dead = node.worker
        node.restart_ended_worker()
        assert node.worker is dead, "the host is down"


def test_a_killed_host_takes_its_programs_along(tmp_path: Path) -> None:
    with LocalCluster(tmp_path, 1) as cluster:
        node = cluster.nodes[0]
        node.prefix = ("sh", "-c", f"sleep 60 & echo $! >>'{tmp_path}/pids'; wait", "sh")
        node.start_host()
        pids = wait_for(lambda: _three_words(tmp_path / "pids"), 30, "they do not start")
        node.kill_host()
        for pid in map(int, pids):
            assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == "zombie"


def _three_words(file: Path) -> list[str]:
    words = file.read_text().split() if file.exists() else []
    return words if len(words) == 3 else []


def test_a_new_start_keeps_what_the_user_has_set(tmp_path: Path) -> None:
    """Unless the nodes have other addresses now."""
    file = LocalCluster(tmp_path, 3).nodes[0].config_path
    written = file.read_text()
    file.write_text(f"{written}\nlabels = ['disk=ssd']\n")
    LocalCluster(tmp_path, 3)
    assert "disk=ssd" in file.read_text()
    LocalCluster(tmp_path, 3, network="127.0.9")
    assert file.read_text() == written.replace("127.0.0.", "127.0.9.")
