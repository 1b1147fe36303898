"""Programs with `--may`, and the connections of agents, on a real node."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from integration.conftest import fresh_network
from integration.test_worker import Worker
from muster import Refused
from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from muster_protocol.agents import link
from muster_protocol.programs.exchange import Phase, RunInstance
from muster_protocol.programs.records import AgentCode, Task
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("program-rights")]

MUSTER = f"{sys.executable} -m muster.control.cli.main"

AGENT = """
import gc
import msgspec
import muster
from muster.agents.process.running import RunningAgents
from muster.runtime.asyncio_actions import in_trio
from muster_protocol.agents import link
from muster_protocol.agents.state import SavedState
from muster_protocol.signals import signal as signals

(DAEMON,) = (each for each in gc.get_objects() if isinstance(each, RunningAgents))

# The process's own checks of an agent take the replies with its name, so all are noted here.
ANSWERED = set()
take_reply = DAEMON._answered
DAEMON._answered = lambda key, reply: (ANSWERED.add(key), take_reply(key, reply))

async def is_answered(request, key):
    # An answer would come before those to three later requests.
    ANSWERED.discard(key)
    DAEMON.send(request)
    for _ in range(3):
        await DAEMON.ask(link.OpenAgent("plain/9", 0), "plain/9")
    return key in ANSWERED

def signal(source, kind):
    made = signals.Signal(id=source + kind, source=f"n1/{source}", type=kind, time=0.0)
    return link.PublishSignal(signals.encode(made))

class State(msgspec.Struct):
    heard: list[str] = []

class Probe(muster.Agent):
    state: State

    @muster.action
    def hear(self) -> None:
        self.state.heard.append(self.current.signal.type)

    routes = {"door.**": hear, "bell.**": hear}

    @muster.action
    def heard(self) -> list[str]:
        return [self.name, *self.state.heard]

    @muster.action
    async def relay(self, name: str) -> list[str]:
        return await self.cluster.agent(name).call("heard")

    @muster.action
    async def share(self, key: str) -> None:
        await self.cluster.shared.set(key).add("x")

    @muster.action
    async def put(self, key: str) -> None:
        async with muster.connect() as cluster:
            await cluster.kv.put(key, b"x")

    @muster.action
    def publish(self, source: str, kind: str) -> None:
        DAEMON.send(signal(source, kind))

    @muster.action
    async def reads(self, agent: str = "", digest: str = "") -> bool:
        request = link.OpenAgent(agent, 0) if agent else link.Fetch(digest)
        return await in_trio(is_answered, request, agent or digest)

    @muster.action
    def take(self, agent: str) -> None:
        state = msgspec.msgpack.encode(SavedState(1, "", msgspec.msgpack.encode(State(["x"]))))
        for revision in range(200):
            DAEMON.send(link.SaveState(agent, 1, revision, state))
        DAEMON.send(link.OpenAgent(agent, 999_999))
        DAEMON.send(link.OpenShard(agent, 999_999))

    @muster.action
    def claim(self, agent: str) -> None:
        DAEMON.send(link.ProcessScope("1", (self.name, agent), "", ()))

    @muster.action
    def garble(self) -> None:
        self.plan(0.0, Probe.send_garbage)

    @muster.action
    def send_garbage(self) -> None:
        if not hasattr(Probe, "has_sent"):
            Probe.has_sent = True
            DAEMON.send(link.OpenAgent(self.name, 999_999, patterns=("..",)))
"""

DECLARED = """
[bank]
command = "bank.py"
[plain]
command = "probe.py"
[limited]
command = "probe.py"
may = ["use:plain", "use:door*"]
"""


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalNode]:
    directory = tmp_path_factory.mktemp("may")
    (directory / "probe.py").write_text(AGENT)
    (directory / "bank.py").write_text(AGENT)
    (directory / "all.toml").write_text(DECLARED)
    with LocalCluster(directory / "c", 1, network=fresh_network()) as cluster:
        first = with_workers(cluster)
        assert "may use:plain, use:door*" in muster(
            first, "apply", "--yes", f"{directory}/all.toml"
        )
        yield first


def call(node: LocalNode, name: str, action: str, /, **params: Any) -> Any:
    with node.client(IN_TIME_S) as client:
        return client.agent(name).call(action, **params)


def digest_of(node: LocalNode, name: str) -> str:
    with node.client(IN_TIME_S) as client:
        (row,) = client.call("programs.list", name=name).programs
    return row.program.task.agent.digest


def test_a_command_has_the_rights_of_may_and_not_those_of_its_user(node: LocalNode) -> None:
    script = f"{MUSTER} kv put cart/anna tea && {MUSTER} kv put bank 1"
    job = ("--name", "job", "--once", "--may", "use:cart*", "--", "sh", "-c", script)
    output = muster(node, "run", *job, code=6)
    assert "needs the role use for 'bank', but program job has use:cart*" in output
    assert muster(node, "kv", "get", "cart/anna").strip() == "tea"
    assert "its rights in the cluster: use:cart*" in muster(node, "explain", "job")


def test_members_and_health_commands_get_the_token(node: LocalNode, tmp_path: Path) -> None:
    whoami = f"{MUSTER} whoami | grep -q 'program.*pair'"
    member = f"""command = ["sh", "-c", "{whoami} && exec sleep 600"]\nhealth = "{whoami}"\n"""
    member += 'health-timeout = "30s"\n'  # the check starts Python
    (tmp_path / "pair.toml").write_text(f'[pair]\nmay = "view"\n[[pair.members]]\n{member}')
    muster(node, "apply", "--yes", str(tmp_path / "pair.toml"))
    muster(node, "rm", "pair")


def test_an_agent_cannot_reach_the_state_the_code_or_the_calls_of_another(node: LocalNode) -> None:
    call(node, "plain", "claim", agent="bank")
    assert call(node, "plain", "reads", agent="plain")
    assert call(node, "plain", "reads", digest=digest_of(node, "plain"))
    assert not call(node, "plain", "reads", agent="bank")
    assert not call(node, "plain", "reads", digest=digest_of(node, "bank"))
    before = call(node, "bank", "heard")
    call(node, "plain", "take", agent="bank")
    call(node, "plain", "publish", source="bank", kind="bell.forged")
    assert call(node, "plain", "relay", name="bank") == before
    assert '"x"' not in muster(node, "state", "show", "bank")
    assert "it names another program: OpenAgent for 'bank'" in node.log()


def test_an_agent_that_joins_a_process_later_gets_its_state_and_its_calls(node: LocalNode) -> None:
    file = node.cluster.directory.with_name("probe.py")
    muster(node, "run", "--name", "later", str(file))
    assert call(node, "later", "heard")[0] == "later"
    assert call(node, "plain", "reads", agent="later"), "they do not share a process"


def test_may_limits_the_calls_the_shared_data_and_the_client_of_an_agent(node: LocalNode) -> None:
    assert call(node, "limited", "relay", name="plain")[0] == "plain"
    assert call(node, "limited", "relay", name="limited")[0] == "limited"
    call(node, "plain", "share", key="bank")
    for action in ("share", "put"):
        call(node, "limited", action, key="doors")
    for action, field in (("relay", "name"), ("share", "key"), ("put", "key")):
        with pytest.raises(Refused, match="needs the role use for 'bank', but program limited"):
            call(node, "limited", action, **{field: "bank"})


def test_may_limits_the_signals_that_an_agent_publishes_and_receives(node: LocalNode) -> None:
    call(node, "limited", "publish", source="limited", kind="bell.refused")
    call(node, "plain", "publish", source="plain", kind="bell.rung")
    call(node, "limited", "publish", source="limited", kind="door.opened")
    for name, heard in (("bank", ["bell.rung", "door.opened"]), ("limited", ["door.opened"])):
        wait_for(lambda n=name: "door.opened" in call(node, n, "heard"), IN_TIME_S, "no signal")
        assert call(node, name, "heard") == [name, *heard]


def test_a_malformed_message_ends_only_the_connection_of_its_process(node: LocalNode) -> None:
    call(node, "limited", "garble")
    wait_for(lambda: "its message is malformed" in node.log(), IN_TIME_S, "no refusal")
    assert call(node, "limited", "heard")[0] == "limited"
    assert "Traceback" not in node.log()


def test_the_daemon_of_an_earlier_release_gets_no_scope(tmp_path: Path) -> None:
    """It does not know that message, and would close each connection."""
    worker = Worker(tmp_path, None)
    worker.start()
    try:
        leader = worker.lead()
        leader.order(RunInstance("cart", "0", 7, 1, Task(agent=AgentCode(module="cart"))))
        leader.state(7, Phase.STARTING)
        first, *_ = link.FRAMES.decode(worker.connect("agents").receive())
    finally:
        worker.close()
    assert isinstance(first, link.Begin)
