"""The instances in which `muster exec` can run a command."""

from __future__ import annotations

import pytest

from muster.scheduler.handlers.exec import _candidates
from muster_protocol.control.exec import ExecParams
from muster_protocol.errors import Refused
from muster_protocol.programs.records import Allocation, Program, Task
from muster_protocol.scheduler.overview import InstanceView, Overview


def slots(member: str, slot: str = "") -> list[str]:
    members = Task(name="web", command=("a",)), Task(name="beat", command=("b",), replicas=1)
    overview = Overview(
        is_leader=True,
        programs={"shop": Program(task=Task(members=members), replicas=2)},
        instances=tuple(InstanceView("shop", each, 5, Allocation()) for each in "10"),
    )
    params = ExecParams(name="shop", argv=(b"sh",), member=member, slot=slot)
    return [each.slot for each in _candidates(overview, params, {})]


def test_a_command_goes_to_an_instance_with_its_member() -> None:
    assert (slots("web"), slots("beat")) == (["1", "0"], ["0"])


def test_an_instance_without_the_member_is_refused() -> None:
    with pytest.raises(Refused, match="beat does not run in instance 1"):
        slots("beat", "1")


@pytest.mark.parametrize("chosen", ["n2", "id2"])
def test_an_instance_of_a_program_on_every_host_has_the_name_of_its_host(chosen: str) -> None:
    """`muster ps` does not show the slot of a database's standby, which is its node's id."""
    names = {"id1": "n1", "id2": "n2"}
    overview = Overview(
        is_leader=True,
        programs={"db": Program(task=Task(command=("a",)), everywhere=True)},
        instances=tuple(InstanceView("db", each, 5, Allocation()) for each in names),
    )
    params = ExecParams(name="db", argv=(b"sh",), slot=chosen)
    assert [each.slot for each in _candidates(overview, params, names)] == ["id2"]
