"""Programs with grants (`Task.may`), and the flag `Task.not_as_root`."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import declare, exchange
from muster_protocol.programs.orders import fitted
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.requirements import required_features

COMMAND = Task(command=("serve",))
UNIT = Task(unit="nginx.service")
MAY = ("use:cart*",)


def completed(task: Task) -> Task:
    return declare.completed(Program(task=task), name="web", files=(), size=0).task


@pytest.mark.parametrize(
    ("task", "why"),
    [
        (replace(COMMAND, may=("cart*",)), "there is no role 'cart*'"),
        (replace(COMMAND, may=("use:*cart",)), "a pattern is one name"),
        (replace(COMMAND, may=("use:",)), "a pattern has 1 to"),
        (replace(COMMAND, may=tuple(f"use:{n}" for n in range(17))), "at most 16 grants"),
        (replace(UNIT, may=MAY), "muster access grant ROLE --user"),
        (Task(members=(UNIT,), may=MAY), "muster access grant ROLE --user"),
        (Task(members=(replace(COMMAND, may=MAY),)), "a member cannot have `may`"),
    ],
)
def test_grants_that_are_wrong_or_have_no_effect_are_refused(task: Task, why: str) -> None:
    with pytest.raises(UsageError) as caught:
        completed(task)
    assert why in str(caught.value)


def test_members_run_with_the_grants_and_the_flag_of_their_group() -> None:
    group = completed(Task(members=(UNIT, COMMAND), may=MAY * 2, not_as_root=True))
    assert group.member(1) == replace(COMMAND, may=MAY, not_as_root=True)


def test_grants_are_a_change_and_the_flag_is_none_but_both_need_version_5() -> None:
    before = Program(task=COMMAND)
    granted = Program(task=replace(COMMAND, may=MAY))
    flagged = Program(task=replace(COMMAND, not_as_root=True))
    assert declare.changes(before, granted) == ["may"]
    assert declare.changes(before, flagged) == []
    for program, needed in ((before, set()), (granted, {5}), (flagged, {5})):
        assert {each.cluster_version for each in required_features(program)} == needed


def test_a_token_goes_only_to_hosts_that_run_commands_of_its_program() -> None:
    task = replace(COMMAND, may=MAY)
    orders = (
        exchange.RunInstance("web", "0", 7, 1, task),
        exchange.RunInstance("plain", "0", 8, 1, COMMAND),
        exchange.CheckProgram("web", 1, task),
        exchange.CheckProgram("address", 1, Task(where=("true",), may=MAY)),
    )
    renew = exchange.WorkerRenewal(1, "0" * 32, False, exchange.HostFacts(""), exchange.HostLoad())
    answer = exchange.RenewalReply(1, renew.session, b"", orders)
    sent = fitted(answer, renew, lambda _: {}, str.encode).orders
    assert [order.token for order in sent] == [b"web", b"", b"", b"address"]
