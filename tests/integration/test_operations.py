"""An operator works with running daemons: requests, a new secret, reloads, and leaving."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import pytest

from muster.client.aio import connect
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster.node.commands.tour import state_of
from muster_protocol.base.crypto.keyring import format_secrets, parse_secrets
from muster_protocol.control.methods import LeaveParams
from muster_protocol.control.store import KvPutParams
from testkit.daemons import IN_TIME_S, answer_of

pytestmark = pytest.mark.integration


def muster(node: LocalNode, *arguments: str, stdin: bytes = b"") -> tuple[int, str, str]:
    """Run the CLI against a node: exit code, stdout, stderr."""
    done = subprocess.run(
        [sys.executable, "-m", "muster.control.cli.main", "--socket", str(node.socket), *arguments],
        input=stdin,
        capture_output=True,
        timeout=90,
        check=False,
    )
    stderr = done.stderr.decode()
    assert "Traceback" not in stderr, stderr
    return done.returncode, done.stdout.decode(), stderr


def succeeds(node: LocalNode, *arguments: str) -> str:
    """What it says once it ends with 0: while a leader is elected, some commands do not."""

    def done() -> list[str]:
        code, out, stderr = muster(node, *arguments)
        print(arguments, code, stderr)
        return [out] if code == 0 else []

    return wait_for(done, IN_TIME_S, f"{arguments} fails")[0]


def fetch(url: str, host: str | None = None) -> tuple[int, str]:
    request = urllib.request.Request(url, headers={"Host": host} if host else {})
    try:
        with urllib.request.urlopen(request, timeout=IN_TIME_S) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_the_command_line_writes_reads_compares_and_lists(shared_cluster: LocalCluster) -> None:
    one = shared_cluster.nodes[0]
    two = shared_cluster.nodes[1]
    assert muster(one, "kv", "put", "app/colour", "blue")[0] == 0
    assert muster(two, "kv", "get", "app/colour")[:2] == (0, "blue")
    code, out, _ = muster(two, "kv", "get", "app/colour", "--json")
    assert code == 0
    entry = json.loads(out)["entry"]
    assert entry["value"] == "blue"
    revision = entry["revision"]
    assert muster(one, "kv", "cas", "app/colour", str(revision + 1), "red")[0] == 8
    assert muster(one, "kv", "cas", "app/colour", str(revision), "red")[0] == 0
    assert muster(one, "kv", "put", "app/raw", "-", stdin=bytes(range(256)))[0] == 0
    code, out, _ = muster(two, "kv", "ls", "app/", "--json")
    assert [row["key"] for row in json.loads(out)["entries"]] == ["app/colour", "app/raw"]
    assert muster(two, "kv", "del", "app/colour")[0] == 0
    assert muster(one, "kv", "get", "app/colour")[0] == 5
    for verb in ("status", "members", "info", "raft", "partition", "agents", "version"):
        assert "schema" in json.loads(succeeds(one, verb, "--json"))


def test_a_local_read_shows_what_was_written_at_another_node(shared_cluster: LocalCluster) -> None:
    one, two = shared_cluster.nodes[:2]
    with one.client() as writer, two.client() as reader:
        for number in range(100):
            writer.kv.put("local/a", b"%d" % number)
            reader.kv.seen = writer.kv.seen
            found = reader.kv.get("local/a", local=True)
            assert found is not None
            assert found.value == b"%d" % number
        assert reader.call("kv.get", key="local/a", seen=writer.kv.seen).outcome == "local"
    revision = json.loads(muster(one, "kv", "put", "local/a", "new", "--json")[1])["revision"]
    assert muster(two, "kv", "get", "local/a", "--seen", str(revision))[:2] == (0, "new")
    listed = json.loads(muster(two, "kv", "ls", "local/", "--local", "--json")[1])
    assert (listed["outcome"], [row["value"] for row in listed["entries"]]) == ("local", ["new"])
    assert muster(two, "kv", "get", "local/a", "--stale", "--seen", "1")[0] == 2


def test_a_minority_is_reported_by_exit_code_and_reason(cluster: LocalCluster) -> None:
    last = cluster.nodes[2]
    for node in cluster.nodes[:2]:
        node.kill()
    # Before it knows that both are gone, it waits for them to elect somebody.
    wait_for(lambda: answer_of(last, "partition").standing == "minority", IN_TIME_S, "not fenced")
    code, _, stderr = muster(last, "kv", "put", "k", "v")
    assert code == 4
    assert "1 of 3 voters in reach" in stderr
    assert muster(last, "status")[0] == 4
    assert muster(last, "kv", "ls", "--stale")[0] == 0
    for node in cluster.nodes[:2]:
        node.start()
    regained = "lost the quorum; refused requests: 1\n"
    wait_for(
        lambda: regained in muster(last, "partition", "--history")[1], IN_TIME_S, "not reported"
    )


def test_metrics_and_health_are_on_loopback_for_this_host_only(cluster: LocalCluster) -> None:
    base = f"http://{cluster.nodes[0].host}:7412"
    assert fetch(f"{base}/metrics")[0] == 200
    all_alive = 'muster_members{state="alive"} 3.0'
    wait_for(lambda: all_alive in fetch(f"{base}/metrics")[1], IN_TIME_S, "not all are alive")
    code, page = fetch(base)
    assert (code, len(page) < 60_000) == (200, True)
    assert all(f"<h3>{node.name}</h3>" in page for node in cluster.nodes)
    assert fetch(f"{base}/healthz")[0] == 200
    wait_for(lambda: fetch(f"{base}/readyz")[0] == 200, IN_TIME_S, "not ready")
    assert fetch(f"{base}/nothing")[0] == 404
    assert fetch(f"{base}/metrics", host="rebound.example")[0] == 421
    for node in cluster.nodes[1:]:
        node.kill()
    wait_for(lambda: fetch(f"{base}/readyz")[0] == 503, IN_TIME_S, "still ready without a quorum")
    assert fetch(f"{base}/healthz")[0] == 200


def write_secrets(path: Path, secrets: tuple[bytes, ...]) -> None:
    path.write_text(format_secrets(secrets))
    path.chmod(0o600)


def reload_all(cluster: LocalCluster, count: int) -> None:
    for node in cluster.nodes:
        os.kill(node.pid, signal.SIGHUP)
    wait_for(
        lambda: all(node.log().count("keys.replaced") == count for node in cluster.nodes),
        IN_TIME_S,
        "the secrets are not read again",
    )


def test_the_secret_is_rotated_with_overlap_and_nobody_is_lost(cluster: LocalCluster) -> None:
    """Install everywhere, use everywhere, remove everywhere; each step by SIGHUP."""
    old = parse_secrets(cluster.secret_file.read_text())[0]
    new = bytes(range(32))
    for step, ring in enumerate(((old, new), (new, old), (new,)), start=1):
        write_secrets(cluster.secret_file, ring)
        reload_all(cluster, step)
        wait_for(
            lambda: muster(cluster.nodes[0], "keys", "status")[0] == 0, IN_TIME_S, "they differ"
        )
        with cluster.nodes[step % 3].client() as client:
            client.call("kv.put", KvPutParams(key=f"step{step}", value=b"1"))
    assert not [each.name for each in cluster.nodes if "membership.member.failed" in each.log()]
    node = cluster.nodes[0]
    node.kill()
    node.start()
    wait_for(
        lambda: (s := ask(node, "status")) and s.verdict == "HEALTHY", IN_TIME_S, "it is not let in"
    )


def test_a_reload_says_what_needs_a_restart_and_refuses_what_is_wrong(
    cluster: LocalCluster,
) -> None:
    node = cluster.nodes[0]
    text = node.config_path.read_text()
    node.config_path.write_text(text.replace('name = "n1"', 'name = "renamed"'))
    os.kill(node.pid, signal.SIGHUP)
    wait_for(lambda: "config.needs.restart" in node.log(), IN_TIME_S, "it is not told")
    assert "node.name" in node.log()
    node.config_path.write_text("[node]\nnonsense = 1\n")
    os.kill(node.pid, signal.SIGHUP)
    wait_for(lambda: "daemon.reload.refused" in node.log(), IN_TIME_S, "it is not refused")
    node.config_path.write_text(text.replace("[cluster]", "[cluster]\nvoters = 2"))
    os.kill(node.pid, signal.SIGHUP)
    wait_for(lambda: "2 is not one of the choices" in node.log(), IN_TIME_S, "it is not refused")
    assert node.is_running


def test_a_secret_that_no_member_has_is_refused_by_a_reload(cluster: LocalCluster) -> None:
    """Host by host it would have stopped the cluster half way."""
    node = cluster.nodes[0]
    write_secrets(cluster.secret_file, (os.urandom(32),))
    os.kill(node.pid, signal.SIGHUP)
    wait_for(lambda: "none of the secrets in use" in node.log(), IN_TIME_S, "it is not refused")
    assert muster(node, "kv", "put", "k", "v")[0] == 0


def test_a_node_that_leaves_is_shown_as_left_and_gives_its_seat_back(
    cluster: LocalCluster,
) -> None:
    node = cluster.nodes[2]
    with node.client() as client:
        client.call("leave", LeaveParams())
    assert node.wait() == 0
    others = cluster.nodes[:2]
    wait_for(
        lambda: all(state_of(other, node.name) == "left" for other in others),
        IN_TIME_S,
        "not shown as left",
    )
    wait_for(
        lambda: all(answer_of(other, "status").voters_total == 2 for other in others),
        IN_TIME_S,
        "it keeps its seat",
    )


async def test_a_signal_reaches_the_tail_of_another_node(cluster: LocalCluster) -> None:
    """The death of one node is on the bus of the others, each with its own view."""
    watcher = cluster.nodes[0]
    victim = cluster.nodes[2]
    types = []
    async with (
        connect(str(watcher.socket)) as client,
        client.stream("signals.tail", pattern="cluster.node.*") as signals,
    ):
        await client.call("status")  # asked after the tail, and answered: the tail listens
        victim.kill()
        async for each in signals:
            types.append(each.type)
            if each.type == "cluster.node.failed":
                break
    assert "cluster.node.suspected" in types


def test_what_real_daemons_decided_is_decided_again_from_their_flight_records(
    cluster: LocalCluster,
) -> None:
    """Founding, writes, a kill, an election, a restart on the old log, and the stop of all."""
    leader = cluster.wait_for_leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    for number in range(20):
        assert muster(follower, "kv", "put", "app/count", str(number))[0] == 0
    leader.kill()
    wait_for(
        lambda: muster(follower, "kv", "put", "app/count", "20")[0] == 0, IN_TIME_S, "no write"
    )
    leader.start()
    wait_for(
        lambda: muster(leader, "kv", "get", "app/count")[1] == "20", IN_TIME_S, "it does not return"
    )
    wait_for(lambda: muster(leader, "status")[0] == 0, IN_TIME_S, "it is not well again")
    for node in cluster.nodes:
        node.stop()
    for node in cluster.nodes:
        code, out, stderr = muster(node, "replay", str(node.directory / "state"))
        verdicts = dict(line.split(": ", 1) for line in out.splitlines() if line[:1].isalpha())
        assert (code, stderr) == (0, ""), verdicts
        assert not any("differ" in verdict for verdict in verdicts.values()), verdicts
        # Of signals there may have been none, and for half a second nobody evaluates the partition.
        always = {"failure", "raft", "discovery"} | ({"partition"} if node is not leader else set())
        for machine in always:
            assert verdicts[machine].endswith("all decisions are the same as then"), verdicts


def test_a_reload_takes_over_what_may_change_and_names_the_rest(lone_node: LocalNode) -> None:
    """What only the worker uses needs no restart of the daemon."""
    node = lone_node
    before = node.config_path.read_text().replace("[worker]", '[worker]\nlabels = ["disk=ssd"]')
    node.config_path.write_text(
        before.replace("[node]", '[log]\nlevel = "debug"\nformat = "json"\n[node]')
    )
    node.signal(signal.SIGHUP)
    wait_for(lambda: "config.needs.restart" in node.log(), IN_TIME_S, "no restart is asked for")
    assert "config.applied" in node.log()
    assert "keys=['log.format']" in node.log().replace('"', "")
    with node.client() as client:
        for _ in range(3):
            client.call("kv.put", KvPutParams(key="each", value=b"told"))
    wait_for(lambda: " debug control.command" in node.log(), IN_TIME_S, "no debug line comes")
    _, out, _ = muster(node, "config", "show", "--running", "--json")
    shown = {item["key"]: item["value"] for item in json.loads(out)["items"]}
    assert (shown["log.level"], shown["log.format"]) == ("debug", "auto")
    node.config_path.write_text(before.replace("[node]", '[log]\nlevel = "warning"\n[node]'))
    code, out, _ = muster(node, "config", "reload")
    assert (code, out.splitlines()[1:]) == (0, ["applied: log.level"])
    node.config_path.write_text("[nod]\n")
    code, _, err = muster(node, "config", "reload")
    assert code == 2
    assert "nod" in err
    wait_for(lambda: "daemon.reload.refused" in node.log(), IN_TIME_S, "not reported")
    with node.client() as client:
        client.call("kv.put", KvPutParams(key="goes", value=b"on"))
