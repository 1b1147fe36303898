"""Commands that show what real daemons do: live logs, events, and a file for a bug report."""

from __future__ import annotations

import base64
import hashlib
import io
import json
import os
import signal
import subprocess
import sys
import tarfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.base.crypto.keyring import parse_secrets
from muster_protocol.control.store import KvPutParams
from testkit.daemons import IN_TIME_S

pytestmark = pytest.mark.integration

VALUE = b"the-stored-value-that-nobody-else-may-read"


def muster(node: LocalNode, *arguments: str) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket), *arguments],
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert "Traceback" not in done.stderr, done.stderr
    return done


def events(node: LocalNode, pattern: str = "**") -> list[dict[str, Any]]:
    done = muster(node, "events", "--json", "--limit", "1000", "--type", pattern)
    if done.returncode:
        return []
    found: list[dict[str, Any]] = json.loads(done.stdout)["events"]
    return found


def _takes_sigint() -> None:
    """Tests that run in the background of a shell have it ignored, and so has what they start."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


@contextmanager
def looking(node: LocalNode, log: Path, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
    """A command that goes on; what it writes is in `log`, and in `log`.err."""
    command = [
        sys.executable,
        "-m",
        "muster.control.cli.main",
        "--socket",
        str(node.socket),
        *arguments,
    ]
    with log.open("wb") as out, log.with_suffix(".err").open("wb") as err:
        process = subprocess.Popen(command, stdout=out, stderr=err, preexec_fn=_takes_sigint)
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        process.wait()


def test_a_monitor_sees_debug_lines_of_a_daemon_that_logs_info(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    node = cluster.nodes[0]
    log = tmp_path / "monitor"
    with looking(node, log, "monitor", "--level", "debug", "--last", "500") as process:
        wait_for(lambda: "daemon.ready" in log.read_text(), IN_TIME_S, "the last lines do not come")
        with node.client() as client:
            for number in range(3):
                client.call("kv.put", KvPutParams(key=f"k{number}", value=VALUE))
        cluster.nodes[2].kill()
        wait_for(lambda: "cluster.node.failed" in log.read_text(), IN_TIME_S, "no signal comes")
        process.send_signal(signal.SIGINT)
        assert process.wait(IN_TIME_S) == 130
    seen = log.read_text()
    assert all(f"key=k{number}" in seen for number in range(3)), "each change is shown"
    logged = [number for number in range(3) if f" key=k{number}" in node.log()]
    assert len(logged) < 3, (
        "the log itself has the first in ten seconds, and they may end in between"
    )
    assert VALUE.decode() not in seen
    assert log.with_suffix(".err").read_text() == ""


def test_looking_ends_with_the_daemon_in_one_line(lone_node: LocalNode, tmp_path: Path) -> None:
    node = lone_node
    with (
        looking(node, tmp_path / "m", "monitor", "--last", "1") as monitor,
        looking(node, tmp_path / "e", "events", "-f") as follower,
    ):
        for name in ("m", "e"):
            wait_for(lambda n=name: (tmp_path / n).read_text(), IN_TIME_S, "nothing comes")
        node.stop()
        assert (monitor.wait(IN_TIME_S), follower.wait(IN_TIME_S)) == (3, 3)
    for name in ("m", "e"):
        stderr = (tmp_path / f"{name}.err").read_text()
        assert stderr.startswith("muster: the daemon has ended")
        assert "Traceback" not in stderr


def test_a_monitor_whose_reader_goes_ends_quietly(shared_cluster: LocalCluster) -> None:
    """It sees that with its next line. Where `head` is slow, that is one which is still to come."""
    node = shared_cluster.nodes[0]
    command = f"{sys.executable} -m muster.control.cli.main --socket {node.socket}"
    shell = f"{command} monitor --level debug --last 500 | head -1; echo ${{PIPESTATUS[0]}}"
    pipe = subprocess.PIPE
    with subprocess.Popen(["bash", "-c", shell], stdout=pipe, stderr=pipe, text=True) as process:

        def has_ended() -> bool:
            with node.client() as client:
                client.call("kv.put", KvPutParams(key="k", value=VALUE))
            return process.poll() is not None

        wait_for(has_ended, IN_TIME_S, "it goes on")
        out, err = process.communicate()
    assert out.splitlines()[-1] == "141"
    assert err == ""


def test_events_survive_kills_and_say_so(cluster: LocalCluster) -> None:
    leader = cluster.wait_for_leader()
    witness, victim = (node for node in cluster.nodes if node is not leader)
    wait_for(lambda: events(victim, "leader.changed"), IN_TIME_S, "no leader is reported")
    before = [event["number"] for event in events(victim)]
    wait_for(lambda: (victim.directory / "state" / "events.0").exists(), IN_TIME_S, "no file")
    on_disk = (victim.directory / "state" / "events.0").read_bytes
    wait_for(lambda: b"leader.changed" in on_disk(), IN_TIME_S, "it is not written")
    victim.kill()
    wait_for(lambda: events(witness, "member.failed"), IN_TIME_S, "the death is not told")
    victim.start()
    wait_for(lambda: len(events(victim, "node.started")) == 2, IN_TIME_S, "the start is not told")
    started = events(victim, "node.started")
    assert started[-1]["severity"] == "warning"
    assert started[-1]["cause"] == "the daemon was killed or crashed, or the host lost power"
    after = [event["number"] for event in events(victim)]
    assert after[: len(before)] == before
    assert after == list(range(1, len(after) + 1))
    wait_for(lambda: events(witness, "member.recovered"), IN_TIME_S, "its return is not told")


def test_a_stop_in_order_and_its_handover_are_events(cluster: LocalCluster) -> None:
    leader = cluster.wait_for_leader()
    others = [node for node in cluster.nodes if node is not leader]
    starts = len(events(leader, "node.started"))
    leader.stop()
    wait_for(lambda: cluster.leader(others), IN_TIME_S, "no next leader")
    leader.start()
    wait_for(lambda: len(events(leader, "node.started")) > starts, IN_TIME_S, "it does not start")
    assert events(leader, "leadership.lost")[-1]["cause"] == "handed-over"
    assert any(events(node, "leadership.won") for node in others)
    for node in others:
        wait_for(lambda n=node: leader.name in stopped(n), IN_TIME_S, "its stop is not told")
    assert events(leader, "node.started")[-1]["words"].endswith("its last run ended normally")


def stopped(node: LocalNode) -> list[str]:
    """Who was, as it knows."""
    return [event["subject"] for event in events(node, "member.stopped")]


def test_what_operators_do_is_an_event_and_what_users_store_is_not(lone_node: LocalNode) -> None:
    node = lone_node
    assert muster(node, "kv", "put", "private/key", "v").returncode == 0
    assert muster(node, "raft", "voters", "1").returncode == 0
    commands = [event["words"] for event in events(node, "operator.command")]
    assert commands == ["operator: raft voters (size=1)"]
    assert "private/key" not in json.dumps(events(node))


@pytest.mark.parametrize("damage", ["torn", "flipped", "zeros"])
def test_no_damage_to_events_keeps_a_daemon_from_starting(
    make_cluster: Callable[..., LocalCluster], damage: str
) -> None:
    cluster = make_cluster(1)
    cluster.start()
    cluster.wait_for_leader()
    (node,) = cluster.nodes
    node.stop()
    path = node.directory / "state" / "events.0"
    data = bytearray(path.read_bytes())
    if damage == "torn":
        data = data[:-3]
    elif damage == "flipped":
        data[len(data) // 2] ^= 1
    else:
        data = bytearray(4_096)
    path.write_bytes(data)
    node.start()
    wait_for(lambda: ask(node, "status"), IN_TIME_S, "it does not start")
    assert events(node, "node.started")
    aside = path.with_name("events.0.damaged")
    if damage == "torn":
        assert not aside.exists()
    else:
        assert events(node, "events.damaged")
        assert "events.damaged" in node.log()
        wait_for(aside.exists, IN_TIME_S, "it is not set aside")
        assert aside.read_bytes() == bytes(data)


def held(path: Path) -> dict[str, bytes]:
    with tarfile.open(fileobj=io.BytesIO(path.read_bytes())) as tar:
        return {
            info.name.partition("/")[2]: tar.extractfile(info).read()  # type: ignore[union-attr]
            for info in tar
        }


def spellings(secret: bytes) -> list[bytes]:
    """How bytes may stand in a file."""
    return [secret, secret.hex().encode(), secret.hex().upper().encode(),
            base64.b64encode(secret).rstrip(b"="),
            base64.urlsafe_b64encode(secret).rstrip(b"=")]  # fmt: skip


def test_a_bundle_holds_neither_secrets_nor_values(
    shared_cluster: LocalCluster, tmp_path: Path
) -> None:
    node = shared_cluster.wait_for_leader()
    with node.client() as client:
        client.call("kv.put", KvPutParams(key="k", value=VALUE))
    path = tmp_path / "b.tar.gz"
    with looking(node, tmp_path / "m", "monitor", "--level", "debug"):
        assert muster(node, "kv", "put", "k2", VALUE.decode()).returncode == 0
        done = muster(node, "debug", "bundle", "--output", str(path))
    assert done.returncode == 0, done.stderr
    files = held(path)
    assert {"status.json", "members.json", "raft.json", "partition.json", "agents.json",
            "info.json", "config.json", "version.json", "metrics.txt", "events.jsonl", "log.txt",
            "platform.json", "MANIFEST.json"} == set(files)  # fmt: skip
    assert b"muster_status" in files["metrics.txt"]
    assert b"daemon.ready" in files["log.txt"]
    assert b"leadership.won" in files["events.jsonl"]
    (secret,) = parse_secrets(shared_cluster.secret_file.read_text())
    for name, data in files.items():
        for spelling in (*spellings(secret), *spellings(VALUE)):
            assert spelling not in data, name
    for file in json.loads(files["MANIFEST.json"])["files"]:
        assert hashlib.sha256(files[file["name"]]).hexdigest() == file["sha256"]


def test_a_bundle_with_the_flight_record_can_be_replayed(
    shared_cluster: LocalCluster, tmp_path: Path
) -> None:
    node = shared_cluster.wait_for_leader()
    with node.client() as client:
        client.call("kv.put", KvPutParams(key="k", value=VALUE))
    state = node.directory / "state"
    wait_for(
        lambda: any(VALUE in file.read_bytes() for file in state.glob("flight-*.rec")),
        IN_TIME_S,
        "the recorder does not write",
    )
    path = tmp_path / "b.tar.gz"
    assert muster(node, "debug", "bundle", "--with-flight", "--output", str(path)).returncode == 0
    files = held(path)
    # The recorder of a cluster that other tests have used may have begun its second file.
    records = {Path(name).name: data for name, data in files.items() if name.startswith("flight/")}
    assert any(VALUE in data for data in records.values()), "which is why it is asked for by itself"
    (secret,) = parse_secrets(shared_cluster.secret_file.read_text())
    assert not any(one in data for data in files.values() for one in spellings(secret))
    for name, data in records.items():
        (tmp_path / name).write_bytes(data)
    assert muster(node, "replay", str(tmp_path)).returncode == 0


def test_a_bundle_of_a_daemon_that_is_gone_has_its_events(
    lone_node: LocalNode, tmp_path: Path
) -> None:
    node = lone_node
    path = tmp_path / "b.tar.gz"
    kept = node.directory / "state" / "events.0"
    wait_for(
        lambda: kept.exists() and b"node.started" in kept.read_bytes(),
        IN_TIME_S,
        "no event is written",
    )
    node.kill()
    done = muster(node, "debug", "bundle", "--output", str(path), "--state-dir",
                  str(node.directory / "state"))  # fmt: skip
    assert done.returncode == 3
    assert b"node.started" in held(path)["events.jsonl"]
    assert os.stat(path).st_mode & 0o777 == 0o600


def test_all_hosts_show_the_failed_check_of_one(cluster: LocalCluster) -> None:
    """After a reload, without a restart. The command is a plugin of Nagios by its exit code."""
    node, other = cluster.nodes[:2]
    with node.config_path.open("a") as file:
        file.write(
            "\n[health.checks.raid]\nfailures = 1\n"
            "command = ['/bin/sh', '-c', 'echo \"md0 lacks a disk | lacking=1\"; exit 2']\n"
        )
    assert muster(node, "config", "reload").stdout.splitlines()[-1] == "applied: health.checks"

    def told() -> list[dict[str, Any]]:
        problems: list[dict[str, Any]] = json.loads(muster(other, "alerts", "--json").stdout)[
            "alarms"
        ]
        return [each for each in problems if each["key"] == "check:raid"]

    (problem,) = wait_for(told, IN_TIME_S, "nobody hears of the check")
    assert problem["text"] == f"the check raid of {node.name} says: md0 lacks a disk"
    status = muster(other, "status", "--strict")
    assert (status.returncode, "md0 lacks a disk" in status.stdout) == (10, True)
