"""Which changes of a group replace only some members."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import members
from muster_protocol.programs.records import ConfigFile, Container, Program, Task

DB = Task(name="db", container=Container(image="db:1", volumes=("db:/data",)))
MIGRATE = Task(name="migrate", container=Container(image="app:1"), once=True)
APP = Task(name="app", container=Container(image="app:1"), environment={"A": "1", "B": "2"})


def shop(*tasks: Task, **fields: object) -> Program:
    secrets = ("all", "db/password")
    task = Task(members=tasks, data="/srv/shop", has_network=True, secrets=secrets, **fields)
    return Program(task=task, in_place_since=1, secrets_id="old")


def with_app(**fields: object) -> Program:
    return shop(DB, MIGRATE, replace(APP, container=replace(APP.container, **fields)))


def keeping(*unchanged: str) -> Program:
    after = replace(BEFORE, secrets_id="new")
    return replace(after, secret_origins=members.secret_origins(BEFORE, after, unchanged))


BEFORE = with_app()


@pytest.mark.parametrize(
    ("after", "replaced"),
    [
        (with_app(image="app:2"), ("app",)),
        (with_app(digest="sha256:1"), ("app",)),
        (with_app(volumes=("db:/db:ro",)), ("app",)),
        (shop(DB, MIGRATE, replace(APP, files=(ConfigFile(path="/a", content=b""),))), ("app",)),
        (keeping("all"), ("db",)),
        (members.restarted("shop", BEFORE, member="db"), ("db",)),
        (shop(DB, MIGRATE, replace(APP, environment={"B": "2", "A": "1"})), ()),
        (shop(DB, MIGRATE, replace(APP, not_as_root=True), not_as_root=True), ()),
        (keeping("db/password"), None),
        (shop(DB, replace(MIGRATE, command=("up",)), APP), None),
        (shop(DB, MIGRATE, APP, may=("view",)), None),
        (with_app(publish=("80:80",)), None),
        (with_app(aliases=("www",)), None),
        (with_app(volumes=("new:/new",)), None),
    ],
)
def test_a_change_replaces_these_members_or_restarts_all(after: Program, replaced: object) -> None:
    assert members.changed_members(BEFORE, after) == replaced
    assert members.changed_members(after, BEFORE) == replaced, "so does its rollback"


def test_a_once_member_is_not_restarted_alone() -> None:
    with pytest.raises(UsageError, match="muster restart shop"):
        members.restarted("shop", BEFORE, member="migrate")
