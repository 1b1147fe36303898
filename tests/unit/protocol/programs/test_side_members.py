"""Which members of a group may fail without it."""

import pytest
from msgspec.structs import replace

from muster_protocol.programs.records import Container, Health, Program, Route, Task
from muster_protocol.programs.side_members import side_members

COMMAND = Task(command=("x",), restarts_alone=True)
LISTENS = replace(COMMAND, health=Health(target="127.0.0.1:80"))
DATABASE = replace(COMMAND, health=Health(target="127.0.0.1:5432"))
SITE = replace(COMMAND, health=Health(target="http://localhost/up"))
BOX = replace(COMMAND, container=Container(image="x"))
PUBLISHES = replace(COMMAND, container=Container(image="x", publish=("80:80",)))
TO_B = {"routes": (Route(name="shop.test", port=80, member="b"),)}
PORT = {"ports": {"http": 80}}


@pytest.mark.parametrize(
    ("members", "fields", "side"),
    [
        ((BOX, BOX, BOX), TO_B, "c"),
        ((COMMAND, COMMAND, LISTENS), TO_B, "c"),
        ((BOX, BOX, PUBLISHES), TO_B, ""),
        ((BOX, PUBLISHES, COMMAND), PORT, "c"),
        ((PUBLISHES, BOX, replace(BOX, restarts_alone=False)), PORT, "b"),
        ((COMMAND, LISTENS, COMMAND), PORT, "c"),
        ((COMMAND, LISTENS, COMMAND), {}, "c"),
        ((COMMAND, COMMAND, BOX), PORT, "c"),
        ((DATABASE, COMMAND, BOX), PORT, "c"),
        ((DATABASE, SITE, COMMAND), PORT, "c"),
        ((BOX, BOX, BOX), {}, "bc"),
    ],
)
def test_side_members_restart_alone_and_follow_the_last_server(members, fields, side):
    named = tuple(replace(task, name=name) for name, task in zip("abc", members, strict=True))
    assert side_members(Program(task=Task(members=named), **fields)) == tuple(side)


@pytest.mark.parametrize(("fields", "side"), [({}, ()), (PORT, ("b",))])
def test_any_member_may_serve_a_floating_address_unless_a_checked_port_shows_which(fields, side):
    members = replace(LISTENS, name="a"), replace(COMMAND, name="b")
    task = Task(members=members, address="192.0.2.9/24")
    assert side_members(Program(task=task, **fields)) == side
