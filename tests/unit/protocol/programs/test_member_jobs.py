"""Declarations of members with `cron` or `migration`."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from muster.scheduler.commands.declaring import declared, from_table
from muster.scheduler.commands.differences import differences
from muster.scheduler.commands.export_tables import mismatch, table_of
from muster_protocol.errors import UsageError
from muster_protocol.programs.declare import completed
from muster_protocol.programs.members import changed_members
from muster_protocol.programs.requirements import is_too_new

CONTEXT = SimpleNamespace(environ={"TZ": "Europe/Berlin"})
CRON = {"cron": "@daily"}


def group(member, **keys):
    members = [{"name": "db", "command": "db"}, {"name": "job", "command": "job", **member}]
    program = declared("shop", from_table({"members": members, **keys}), CONTEXT)["program"]
    return completed(program, name="shop", files=(), size=0)


@pytest.mark.parametrize(
    ("member", "words"),
    [
        ({"cron": "nightly"}, "five fields"),
        ({"cron": "*/90 * * * *"}, "at most 60"),
        ({**CRON, "zone": "Mars"}, "unknown here"),
        ({**CRON, "once": True}, "leave out `once`"),
        ({**CRON, "migration": True}, "leave out `migration`"),
        ({**CRON, "restart": "group"}, "leave out `restart`"),
        ({**CRON, "health": "true"}, "leave out `health`"),
        ({**CRON, "port": "http=80"}, "leave out `port`"),
        ({**CRON, "route": "a.test:80"}, "leave out its `route`"),
        ({"retry": True}, "name that as `cron`"),
        ({"time-limit": "1h"}, "without `cron`"),
        ({"migration": True, "restart": "alone"}, "leave out `restart`"),
    ],
)
def test_an_option_without_effect_is_refused(member, words):
    with pytest.raises(UsageError, match=words):
        group(member)


def test_a_group_that_may_run_twice_has_no_jobs():
    with pytest.raises(UsageError, match="could run twice"):
        group(CRON, everywhere=True)


def test_the_health_check_of_a_group_skips_a_job():
    assert [bool(each.health) for each in group(CRON, health="true").task.members] == [True, False]


@pytest.mark.parametrize(
    "member",
    [
        {"migration": True},
        {**CRON, "retry": True, "random-delay": "1h", "if-running": "wait", "time-limit": "2h"},
    ],
)
def test_they_survive_an_export_and_need_a_new_worker(member):
    program = group(member)
    assert mismatch("shop", program, table_of("shop", program), CONTEXT) == ""
    assert is_too_new(program, 6)


def test_a_plan_shows_a_new_schedule():
    lines = differences(group(CRON), group({"cron": "0 3 * * *"}))
    assert lines == ["member job: cron: 0 0 * * * -> 0 3 * * *"]


@pytest.mark.parametrize(("key", "replaced"), [("once", None), ("migration", ("job",))])
def test_only_a_migration_changes_without_a_restart_of_its_group(key, replaced):
    after = replace(group({key: True, "command": "new"}), in_place_since=1)
    assert changed_members(group({key: True}), after) == replaced
