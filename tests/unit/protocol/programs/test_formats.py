"""Records and messages come back as they were. A reader skips what a later release has added."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import RemoteError
from muster_protocol.programs.exchange import (
    MESSAGES,
    CheckProgram,
    Fit,
    HostFacts,
    HostLoad,
    InstanceState,
    Phase,
    Poke,
    RenewalReply,
    RunInstance,
    StopInstance,
    WorkerRenewal,
    digest_of,
)
from muster_protocol.programs.records import (
    ALLOCATIONS,
    DECODERS,
    DRAINS,
    MOVES,
    PROGRAMS,
    SESSIONS,
    Allocation,
    Drain,
    Health,
    InstanceEnd,
    Program,
    Task,
    WorkerSession,
    record_bytes,
)
from muster_protocol.scheduler.overview import (
    ChoiceView,
    HostView,
    InstanceView,
    Overview,
    OverviewRequest,
)
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import LOGS_WANTED, LogsWanted

NODE, SESSION = NodeId("1" * 32), "5" * 32
TASK = Task(
    command=("serve", "--port", "80"),
    environment={"A": "b"},
    memory_bytes_max=2**30,
    cpus_max=1.5,
    health=Health(target="http://localhost/"),
)
PROGRAM = Program(task=TASK, version=3, on=("n1",), labels={"disk": "ssd"}, cron="0 3 * * *")
PLACE = Allocation(
    session=SESSION, node=NODE, version=3, ended=InstanceEnd(node=NODE, epoch=9, code=-9, wall=1.5)
)
STATE = InstanceState(
    "web", "0", 12, Phase.ENDED, 1.5, -15, "the cluster did not renew the lease", True, "no answer"
)
ORDERS = (
    RunInstance("web", "0", 12, 3, TASK, {"key": b"\0\xff"}),
    StopInstance("db", "0", 9),
    CheckProgram("x", 1, TASK),
)

RECORDS: list[tuple[str, Any]] = [
    (PROGRAMS, PROGRAM),
    (ALLOCATIONS, PLACE),
    (SESSIONS, WorkerSession(node=NODE)),
    (DRAINS, Drain(boot="b")),
]

SENT: list[Any] = [
    WorkerRenewal(
        number=7,
        session=SESSION,
        is_new=True,
        facts=HostFacts(boot="b", labels={"disk": "ssd"}),
        load=HostLoad(cpu=0.5, nearness=0.9),
        states=(STATE,),
        fits=(Fit("x", 1, "no such user"),),
        orders_digest=b"12345678",
        replaces=("6" * 32,),
        is_leaving=True,
    ),
    RenewalReply(7, SESSION, digest_of(ORDERS), ORDERS, revision=12),
    RenewalReply(7, SESSION, is_closed=True),
    Poke(),
]

SHOWN: list[Any] = [
    OverviewRequest(explain="web"),
    Overview(
        is_leader=True,
        programs={"web": PROGRAM},
        instances=(InstanceView("web", "0", 12, PLACE, STATE, "it is stopped"),),
        hosts=(HostView(NODE, 1, False, "b"),),
        choices=(ChoiceView(NODE, "n1", "", 0.8),),
    ),
]


@pytest.mark.parametrize(("prefix", "record"), RECORDS)
def test_a_record_comes_back(prefix: str, record: Any) -> None:
    assert DECODERS[prefix].decode(record_bytes(record)) == record


def test_a_move_comes_back() -> None:
    assert DECODERS[MOVES].decode(record_bytes("n2")) == "n2"


@pytest.mark.parametrize(("prefix", "record"), RECORDS)
def test_a_record_with_fields_of_a_later_release_is_read(prefix: str, record: Any) -> None:
    later = {**msgspec.msgpack.decode(record_bytes(record)), "later": [1, {"more": True}]}
    assert DECODERS[prefix].decode(encode(later)) == record


@pytest.mark.parametrize("message", SENT, ids=lambda message: type(message).__name__)
def test_a_message_comes_back(message: Any) -> None:
    assert MESSAGES.decode(encode(message)) == message


@pytest.mark.parametrize("message", SHOWN, ids=lambda message: type(message).__name__)
def test_an_overview_comes_back(message: Any) -> None:
    assert Decoder(type(message)).decode(encode(message)) == message


@pytest.mark.parametrize("message", SENT, ids=lambda message: type(message).__name__)
def test_a_message_with_fields_of_a_later_release_is_read(message: Any) -> None:
    later = [*msgspec.msgpack.decode(encode(message)), "later"]
    assert MESSAGES.decode(encode(later)) == message


@pytest.mark.parametrize(
    "change",
    [{"session": "5"}, {"number": -1}, {"states": (msgspec.structs.replace(STATE, name="../x"),)}],
)
def test_a_wrong_message_is_garbage(change: dict[str, Any]) -> None:
    with pytest.raises(RemoteError, match="undecodable"):
        MESSAGES.decode(encode(msgspec.structs.replace(SENT[0], **change)))


def test_lines_can_be_asked_for_since_a_moment_of_today() -> None:
    wanted = LogsWanted("web", since_wall=1.8e9)
    assert LOGS_WANTED.decode(encode(wanted)) == wanted


def test_orders_differ_in_their_digest() -> None:
    assert digest_of(ORDERS) == digest_of(tuple(ORDERS))
    assert digest_of(ORDERS) != digest_of(ORDERS[:2])
