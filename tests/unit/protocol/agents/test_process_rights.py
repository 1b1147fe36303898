"""What a process of agents may do over its connection."""

from __future__ import annotations

import msgspec
import pytest

from muster_protocol.agents import link
from muster_protocol.agents.process_rights import ProcessRights
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import Refused
from muster_protocol.programs.records import STATES
from muster_protocol.signals import signal as signals
from muster_protocol.store.commands import Command, Put
from muster_protocol.store.registry import Registry
from muster_protocol.worker.messages import HELLOS, WorkerHello


def about(agent: str, digest: str) -> list[link.Message]:
    """One of each message that names a program."""
    signal = signals.Signal(id="1", source=f"n1/{agent}", type="door.opened", time=0.0)
    return [
        link.OpenAgent(agent, 0),
        link.OpenShard(agent, 7),
        link.SaveState(agent, 7, 0, b""),
        link.SaveState(agent, 7, 0, b"", is_apart=True),
        link.PublishSignal(signals.encode(signal)),
        link.Fetch(digest),
    ]


def rights(*may: str) -> ProcessRights:
    return ProcessRights(link.ProcessScope("1", ("cart",), "abc", may))


@pytest.mark.parametrize("agent", ["cart", "cart/2", "cart/17/", "cart/17/bank"])
def test_a_process_reaches_its_own_agents_and_code(agent: str) -> None:
    assert not rights().has_foreign(about(agent, "abc"))


@pytest.mark.parametrize("agent", ["bank", "car", "cart2", "cart.x/1", "bank/17/cart"])
def test_a_process_reaches_no_other_program_whatever_its_grants(agent: str) -> None:
    for process in (rights(), rights("admin")):
        assert all(process.has_foreign([message]) for message in about(agent, "ab"))


def test_the_process_of_an_earlier_worker_has_no_limits() -> None:
    assert not ProcessRights().has_foreign(about("bank", "x"))
    assert ProcessRights().may_use("bank")


def test_only_grants_limit_the_names_that_it_uses() -> None:
    names = ["cart/anna", "carts", "orders/1", "orders.placed", "bank", "mails"]
    assert all(map(rights().may_use, names))
    limited = rights("use:orders*", "view:bank", "deploy:mails")
    assert [name for name in names if not limited.may_use(name)] == ["carts", "bank"]
    assert limited.refusal("bank").details == {"needs": "use:bank"}


def test_the_signals_of_muster_itself_need_use_for_all_names() -> None:
    assert rights("use:c*").may_receive("cart.item.added")
    assert not rights("use:c*").may_receive("cluster.node.failed")
    assert rights("use").may_receive("cluster.node.failed")
    assert rights().may_receive("cluster.node.failed")


def test_the_leader_survives_a_state_that_no_agent_could_have_saved() -> None:
    store = Registry()
    store.apply(Command("0" * 32, 1, 0, 0.0, Put(STATES + "cart", b"\xc1")))
    assert store.usage.has_saved("cart", "abc")


def test_workers_and_daemons_of_two_releases_read_each_others_hello() -> None:
    class EarlierHello(msgspec.Struct, array_like=True):
        purpose: str

    new = encode(WorkerHello("agents", wants_scope=True))
    assert msgspec.msgpack.decode(new, type=EarlierHello).purpose == "agents"
    assert not HELLOS.decode(encode(EarlierHello("agents"))).wants_scope


@pytest.mark.parametrize("action", ["muster.reset", "muster.retry", "muster.forget"])
def test_a_process_sends_the_actions_of_operators_only_to_its_own_agents(action):
    rights = ProcessRights(link.ProcessScope(process=1, programs=("cart",), digest="", may=()))
    rights.check_call(link.AgentCall(1, "cart/anna", action, b"", "s", 1))
    rights.check_call(link.AgentCall(1, "bank", "add", b"", "s", 1))
    with pytest.raises(Refused, match="another program"):
        rights.check_call(link.AgentCall(1, "bank", action, b"", "s", 1))
