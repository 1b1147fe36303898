"""`muster init` and `muster join` make a cluster of bare hosts, here without systemd."""

from __future__ import annotations

import fcntl
import os
import re
import shlex
import shutil
import socket
import stat
import subprocess
import sys
import termios
import tomllib
from collections.abc import Callable

import pytest

from hostkit.network import can_make_namespaces
from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.base.crypto.keyring import format_secrets
from testkit.commandline import Outcome, muster
from testkit.daemons import IN_TIME_S, answer_of, verdict

pytestmark = pytest.mark.integration

MakeCluster = Callable[..., LocalCluster]


def bare(node: LocalNode) -> LocalNode:
    """Leave the node only the settings that several nodes on one machine need."""
    text = node.config_path.read_text()
    node.config_path.write_text(re.sub(r"\[cluster\]\n(.+\n)*", "", text))
    return node


def set_up(node: LocalNode, command: str, *argv: str, stdin: bytes = b"") -> Outcome:
    return muster(command, *argv, "--config", str(node.config_path), stdin=stdin, environ={})


def is_bare(node: LocalNode) -> bool:
    """Whether no command has left anything of a cluster."""
    return [path.name for path in node.directory.iterdir()] == ["muster.toml"] and (
        "[cluster]" not in node.config_path.read_text()
    )


def typed(command: list[str], question: bytes, answer: bytes) -> tuple[int, bytes]:
    """Run a command on a terminal, and answer its question. Returns exit code and what is seen."""
    ours, theirs = os.openpty()
    process = subprocess.Popen(
        command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True,
        preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),
    )  # fmt: skip
    os.close(theirs)
    seen = b""
    with open(ours, "r+b", buffering=0) as terminal:
        while question not in seen:
            seen += terminal.read(1000)
        terminal.write(answer + b"\n")
        try:
            while data := terminal.read(1000):
                seen += data
        except OSError:  # nobody has the other end any more
            pass
    return process.wait(IN_TIME_S), seen


def test_one_host_grows_to_three_voters(make_cluster: MakeCluster) -> None:
    first, second, third = map(bare, make_cluster(3).nodes)
    result = set_up(first, "init", "--json").json
    assert result["join"] == f"muster join {first.host}"
    assert result["start"] == f"musterd --config {first.config_path}"
    secret = result["secret"].encode()
    first.start()
    wait_for(lambda: verdict(first) == "HEALTHY", IN_TIME_S, "no cluster of one")

    outcome = set_up(second, "join", first.host, stdin=secret)
    assert (outcome.code, outcome.stderr) == (0, "")
    assert outcome.out == f"start it: musterd --config {second.config_path}\n"
    second.start()

    join = ["join", first.host, "--config", str(third.config_path)]
    code, seen = typed([sys.executable, "-m", "muster.control.cli.main", *join], b"Secret", secret)
    assert code == 0, seen
    assert secret not in seen, "a terminal shows the secret"
    third.start()

    nodes = (first, second, third)
    for node in nodes:
        assert stat.S_IMODE((node.directory / "secret").stat().st_mode) == 0o600
        assert stat.S_IMODE(node.config_path.stat().st_mode) == 0o644

    def is_whole() -> bool:
        statuses = [ask(node, "status") for node in nodes]
        return all(s and (s.verdict, s.voters_reachable) == ("HEALTHY", 3) for s in statuses)

    wait_for(is_whole, IN_TIME_S, "no three voters")
    cluster = answer_of(second, "status").cluster
    first.kill()
    shutil.rmtree(first.directory / "state")  # `init` must not create a second cluster now
    first.start()
    wait_for(lambda: ask(first, "status"), IN_TIME_S, "it does not start")
    found = wait_for(lambda: answer_of(first, "status").cluster, IN_TIME_S, "nobody calls it back")
    assert found == cluster


def test_a_host_that_is_set_up_stays_as_it_is(make_cluster: MakeCluster) -> None:
    (node,) = map(bare, make_cluster(1).nodes)
    assert set_up(node, "init").code == 0
    before = {path: path.read_bytes() for path in node.directory.rglob("*") if path.is_file()}
    for argv in (["init"], ["join", "192.0.2.1"]):
        again = set_up(node, *argv)
        assert (again.code, again.out) == (8, "")
        assert again.stderr.startswith("muster: this host is set up already: ")
        assert f"musterd --config {node.config_path} starts its node" in again.stderr
    assert before == {p: p.read_bytes() for p in node.directory.rglob("*") if p.is_file()}

    (node.directory / "secret").unlink()
    node.config_path.write_text(re.sub(r"secret_file.*", "", node.config_path.read_text()))
    assert f"{node.directory}/state/consistency.bootstrap.rec exists" in set_up(node, "init").stderr


def test_a_host_that_cannot_join_stays_bare(
    make_cluster: MakeCluster, lone_node: LocalNode
) -> None:
    node = bare(make_cluster(2).nodes[1])
    other = format_secrets([bytes(32)]).encode()
    right = lone_node.secret_file.read_bytes()
    elsewhere = lone_node.cluster.host(9)
    for address, secret, code, why in (
        (lone_node.host, other, 1, f"{lone_node.host}:7411 has another cluster secret"),
        (lone_node.host, b"c2VjcmV0", 1, "line 1: a cluster secret has 32 bytes, this has 6"),
        (lone_node.host, b" \n", 2, "no secret was given"),
        (elsewhere, right, 1, f"{elsewhere}:7411 runs no musterd"),
        (node.host, right, 2, f"{node.host} is this host"),
        ("fd00::7", right, 1, "cluster.join contains [fd00::7]:7411, but the node listens on IPv4"),
    ):
        outcome = set_up(node, "join", address, stdin=secret)
        assert (outcome.code, outcome.out) == (code, ""), outcome.stderr
        assert outcome.stderr.startswith(f"muster: {why}")
        assert is_bare(node), why
    with socket.create_server((node.host, 7411)):
        for argv in (["init"], ["join", lone_node.host]):
            outcome = set_up(node, *argv, stdin=right)
            assert outcome.code == 1
            assert f"{node.host}:7411" in outcome.stderr
            assert "ss -lntup" in outcome.stderr
            assert is_bare(node)

    text = node.config_path.read_text()
    node.config_path.write_text(text.replace(f'"{node.name}"', f'"{lone_node.name}"'))
    outcome = set_up(node, "join", lone_node.host, stdin=right)
    assert "it knows another node with this node's name" in outcome.stderr
    assert is_bare(node)
    node.config_path.write_text(text)

    joined = set_up(node, "join", lone_node.host, "--secret-file", str(lone_node.secret_file))
    assert joined.code == 0, joined.stderr
    assert 'label = "dev"' in node.config_path.read_text(), "the label is the member's"
    node.start()
    wait_for(lambda: verdict(node) == "HEALTHY", IN_TIME_S, "it has not joined")


@pytest.mark.root
@pytest.mark.skipif(not can_make_namespaces(), reason="needs root, to look up no name outside")
def test_a_host_without_a_name_server_reports_that(make_cluster: MakeCluster) -> None:
    node = bare(make_cluster(1).nodes[0])
    command = ["unshare", "--net", sys.executable, "-m", "muster.control.cli.main", "join",
               "web1.test", "--config", node.config_path]  # fmt: skip
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    assert done.returncode == 2
    assert done.stderr.startswith(b"muster: web1.test has no address: ")
    assert is_bare(node)


def test_the_printed_join_command_sets_up_the_same_worker(make_cluster: MakeCluster) -> None:
    first, second = map(bare, make_cluster(2).nodes)
    options = "--worker --allow-image 'a/*' --allow-image b --allow-address 192.0.2.80/24"
    result = set_up(first, "init", "--json", *shlex.split(options)).json
    assert result["join"] == f"muster join {first.host} {options}"
    first.start()
    wait_for(lambda: verdict(first) == "HEALTHY", IN_TIME_S, "no cluster of one")
    joined = set_up(second, *shlex.split(result["join"])[1:], stdin=result["secret"].encode())
    assert f"muster-worker --config {second.config_path}" in joined.out
    for node in (first, second):
        worker = tomllib.loads(node.config_path.read_text())["worker"]
        assert worker["images"][-2:] == ["a/*", "b"]
        assert "192.0.2.80/24" in worker["addresses"]
        assert "muster-ingress" in worker["users"][1:]
        assert "/var/lib/muster-ingress" in worker["data"]
    again = muster("join", second.host, "--worker", "--socket", str(first.socket))
    assert (again.code, "no node yet" in again.stderr) == (8, True)


@pytest.mark.parametrize(
    "options", ["--allow-data /srv", "--worker --allow-data srv", "--worker --allow-address web"]
)
def test_a_wrong_option_of_the_worker_changes_nothing(
    make_cluster: MakeCluster, options: str
) -> None:
    node = bare(make_cluster(1).nodes[0])
    assert set_up(node, "init", *options.split()).code == 2
    assert is_bare(node)
