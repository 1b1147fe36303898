"""Programs that three real nodes run while their daemons or their store are replaced."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.base import features
from muster_protocol.control.programs import InstanceRow, StateResult
from testkit.daemons import IN_TIME_S, answer_of, muster, with_workers
from testkit.rolling import is_back, restart_one_by_one
from testkit.smtp_stub import SmtpStub

pytestmark = pytest.mark.integration


@pytest.fixture
def hosts(make_cluster: Callable[..., LocalCluster]) -> LocalCluster:
    """Three nodes with workers, one of which runs the program `app`."""
    cluster = make_cluster()
    muster(with_workers(cluster), "run", "--name", "app", "--", "sleep", "1000")
    return cluster


def in_state(node: LocalNode, state: str) -> InstanceRow:
    """Wait until the only instance of `app` is in this state."""

    def find() -> InstanceRow | None:
        listing = ask(node, "programs.list")
        instances = listing.programs[0].copies if listing and listing.programs else []
        return next((instance for instance in instances if instance.state == state), None)

    return wait_for(find, IN_TIME_S, f"app is not {state}")


def test_a_program_runs_on_while_every_daemon_restarts(hosts: LocalCluster) -> None:
    first = hosts.nodes[0]
    before = in_state(first, "running")
    host = next(node for node in hosts.nodes if node.name == before.node)
    assert "1 program runs here" in muster(host, "safe-to-stop")
    # The extended lease outlasts the start of a daemon on a busy machine, too.
    wait_for(
        lambda: answer_of(host, "upgrade").version >= features.FAST_FAILOVER.cluster_version,
        IN_TIME_S,
        "the cluster cannot extend leases",
    )
    restart_one_by_one(hosts)
    after = in_state(first, "running")
    assert (after.node, after.epoch) == (before.node, before.epoch)


def test_the_first_failure_of_a_job_is_mailed_with_its_last_lines(
    make_cluster: Callable[..., LocalCluster],
) -> None:
    with SmtpStub() as post:
        alerts = {"email_to": ["ops@example.org"], "smtp": post.place}
        first = with_workers(make_cluster(settings={"alerts": alerts}))
        job = ("run", "--name", "dump", "--once", "--", "sh", "-c", "echo no space; exit 3")
        muster(first, *job, code=3)
        mail = wait_for(lambda: next(iter(post.mails), None), 120.0, "nobody got a mail")
    assert mail["subject"] == "dev: the job dump has failed"
    *_, end, title, last = mail.get_content().splitlines()
    assert end.startswith("  it ended on n")
    assert end.endswith(": exit code 3")
    assert (title, last) == ("  its last lines:", "    no space")


def test_programs_of_a_backup_wait_until_somebody_resumes_them(
    hosts: LocalCluster, tmp_path: Path
) -> None:
    first = hosts.nodes[0]
    file = str(tmp_path / "store.backup")
    before = in_state(first, "running")
    muster(first, "store", "backup", file)
    hosts.close()
    for node in hosts.nodes:
        shutil.rmtree(node.directory / "state")
        shutil.rmtree(node.directory / "worker")
    (first.directory / "state").mkdir(mode=0o700)
    muster(first, "store", "restore", file, "--yes", "--config", str(first.config_path))
    for node in hosts.nodes:
        node.start_host()
    wait_for(lambda: all(map(is_back, hosts.nodes)), 60.0, "not all hosts vote")
    wait_for(lambda: "muster resume" in muster(first, "status"), 30.0, "nobody says how to go on")
    assert answer_of(first, "status").verdict == "DEGRADED"
    in_state(first, "waiting")
    assert "ON HOLD" in muster(first, "ps")
    muster(first, "resume")
    assert in_state(first, "running").epoch > before.epoch


MEMBER = (
    """sh -c 'trap "rm NAME.up; echo -NAME >>LEDGER; exit" TERM; echo $$ >NAME.pid; """
    """sleep 0.3; touch NAME.up; echo NAME >>LEDGER; while :; do sleep 0.1; done'"""
)


@pytest.mark.thorough
def test_a_group_starts_stops_and_moves_as_one(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    ledger = tmp_path / "ledger"
    file = tmp_path / "programs.toml"
    commands = [MEMBER.replace("LEDGER", str(ledger)).replace("NAME", name) for name in "abc"]
    members = [
        f'{{ command = """{command}""", directory = "{tmp_path}", health = "test -e {name}.up", '
        'health-interval = "5m" }'
        for name, command in zip("abc", commands, strict=True)
    ]
    file.write_text(f"[app]\nmembers = [{', '.join(members)}]")

    def becomes(*names: str) -> None:
        wait_for(lambda: ledger.read_text().split() == [*names], IN_TIME_S, f"not {names}")
        ledger.write_text("")

    cluster = make_cluster()
    first = with_workers(cluster)
    muster(first, "apply", str(file), "--yes")
    assert "sh 1, sh 2, sh 3" in muster(first, "ps")
    becomes("a", "b", "c")
    before = in_state(first, "running")
    (tmp_path / "b.up").unlink()
    os.kill(int((tmp_path / "b.pid").read_text()), signal.SIGKILL)
    becomes("-c", "-a", "a", "b", "c")
    assert "ended with signal 9: sh 2 has ended" in muster(first, "logs", "app")
    wait_for(lambda: in_state(first, "running").epoch > before.epoch, IN_TIME_S, "not again")
    muster(first, "move", "app")
    becomes("-c", "-b", "-a", "a", "b", "c")
    host = next(x for x in cluster.nodes if x.name == in_state(first, "running").node)
    other = next(node for node in cluster.nodes if node is not host)
    for name in "abc":
        (tmp_path / f"{name}.up").unlink()
    host.kill_host()
    becomes("a", "b", "c")
    muster(other, "stop", "app")
    becomes("-c", "-b", "-a")


@pytest.mark.slow
@pytest.mark.parametrize("argv", [("--", "sleep", "1000"), ("--once", "--", "true")])
def test_run_waits_for_a_worker_that_starts_late(make_cluster, argv):
    (node,) = (cluster := make_cluster(1)).nodes
    cluster.start()
    cluster.wait_for_leader()
    command = sys.executable, "-m", "muster.control.cli.main", "--socket", node.socket, "run"
    with subprocess.Popen([*command, "--name", "app", *argv], stderr=subprocess.PIPE) as run:
        assert run.stderr.readline() == b"muster: app: waiting for muster-worker to start on n1\n"
        assert b"systemctl enable --now muster-worker" in run.stderr.readline()  # after 10 s
        node.start_worker()
        assert run.wait(IN_TIME_S) == 0, run.stderr.read()


ORDERS = """
import os
import msgspec
import muster
import trio

class Order(msgspec.Struct):
    how: str

class State(msgspec.Struct):
    paid: list[str] = []

@muster.action(name="Take", params=Order)
def take(state, params, context):
    return state, (muster.Schedule(muster.Invoke(params.how, {"how": params.how}), 0.0),)

async def charge(state, params, context):
    with open("LEDGER", "a") as ledger:
        print(params.how, context.call_id, file=ledger, flush=True)
    while not os.path.exists("LEDGER.gate"):
        await trio.sleep(0.05)
    return {"how": params.how}

@muster.action(name="Paid", params=Order)
def paid(state, params, context):
    state.paid.append(params.how)
    return state, ()

once = muster.action(name="Once", params=Order)(charge)
often = muster.action(name="Often", params=Order, retries=3)(charge)

class Orders(muster.Agent):
    state_schema = State
    actions = (take, once, often)
    outcomes = {"Once": paid, "Often": paid}
"""


def test_planned_payments_outlive_their_host(hosts: LocalCluster, tmp_path: Path) -> None:
    """One that may be repeated is, with the same key. The other one waits for a person."""
    ledger = tmp_path / "ledger"
    file = tmp_path / "orders.py"
    file.write_text(ORDERS.replace("LEDGER", str(ledger)))
    first = hosts.nodes[0]
    muster(first, "run", str(file))
    for how in ("Often", "Once"):
        muster(first, "call", "orders", "Take", f"how={how}")
    wait_for(
        lambda: ledger.exists() and len(ledger.read_text().splitlines()) == 2, IN_TIME_S, "no pay"
    )
    (row,) = (row for row in answer_of(first, "programs.list").programs if row.name == "orders")
    host = next(node for node in hosts.nodes if node.name == row.copies[0].node)
    host.kill_host()
    ledger.with_suffix(".gate").touch()
    other = next(node for node in hosts.nodes if node is not host)
    wait_for(lambda: orders(other).state["paid"] == ["Often"], 60.0, "no second try")
    lines = ledger.read_text().splitlines()
    assert len(lines) == 3
    assert len(set(lines)) == 2, "a payment that is repeated has the same key"
    unsure = "nobody knows whether its planned Once how=Once was done: it was interrupted"
    wait_for(lambda: unsure in muster(other, "status"), 30.0, "nobody is told")
    (planned,) = orders(other).planned
    muster(other, "state", "retry", "orders", planned.id)
    wait_for(
        lambda: orders(other).state["paid"] == ["Often", "Once"], IN_TIME_S, "it is not tried again"
    )
    assert ledger.read_text().splitlines()[-1] == f"Once {planned.id}"
    wait_for(lambda: unsure not in muster(other, "status"), 30.0, "the alarm stays")


def orders(node: LocalNode) -> StateResult:
    """The saved state of this agent."""
    with node.client(IN_TIME_S) as client:
        state: StateResult = client.call("programs.state", name="orders")
    return state
