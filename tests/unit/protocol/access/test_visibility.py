"""A limited caller's results name nothing outside its grants."""

from __future__ import annotations

import msgspec
import pytest

from muster_protocol.access.rights import rights_of
from muster_protocol.control import programs as p
from muster_protocol.control.alerts import AlertsResult
from muster_protocol.control.methods import METHODS, EventItem, StatusResult
from muster_protocol.control.signals import SignalItem
from muster_protocol.control.visibility import visible
from muster_protocol.programs.records import ConfigFile, Program, Task

SHOP = rights_of(["use:shop*"])


def filled(kind, text):
    """A value of a type in which each text is `text`, and each list has one element."""
    info = msgspec.inspect
    match kind:
        case info.StructType() if kind.cls is not Program:
            fields = (field for field in kind.fields if field.name != "jobs")  # they are rows again
            return kind.cls(**{field.name: filled(field.type, text) for field in fields})
        case info.ListType():
            return [filled(kind.item_type, text)]
        case info.DictType():
            return {text: text}
        case info.StrType():
            return text
    return 0


def sample(result, text):
    return filled(msgspec.inspect.type_info(result), text)


LISTS = ["programs.list", "programs.moves", "programs.balance", "programs.data", "programs.names"]


@pytest.mark.parametrize("method", [*LISTS, "locks.list", "kv.watch"])
def test_a_list_has_only_the_rows_of_the_caller(method):
    def rows(text):
        result = msgspec.structs.asdict(visible(sample(METHODS[method].result, text), SHOP))
        for hosts in ("hosts", "former_hosts", "starting_hosts"):
            result.pop(hosts, None)
        if "drains" in result:  # they are about hosts, too, but they name databases
            result["drains"] = [name for each in result["drains"] for name in each.databases]
        return [value for value in result.values() if isinstance(value, list | dict)]

    assert all(rows("shop"))
    assert not any(rows("bank"))


def test_values_of_variables_and_files_need_the_role_deploy():
    member = Task(environment={"PIN": "4711"}, files=(ConfigFile(path="a", content=b"4711"),))
    row = p.ProgramRow(
        name="shop", state="", copies=[], program=Program(task=Task(members=(member,)))
    )
    result = p.ExplainResult(program=msgspec.structs.replace(row, jobs=[row]), choices=[])
    assert "4711" not in repr(visible(result, SHOP))
    assert visible(result, rights_of(["deploy:shop"])) == result


@pytest.mark.parametrize(
    ("key", "is_shown"),
    [("program:shop", True), ("quorum", True), ("data", True)]
    + [(key, False) for key in ("program:bank", "data:bank", "fit:web1", "shared-rivals", "new")],
)
def test_a_problem_is_shown_if_it_names_only_hosts_or_the_callers_programs(key, is_shown):
    status = visible(sample(StatusResult, key), SHOP)
    assert bool(status.problems) is is_shown
    assert (status.reason == key) is is_shown
    assert bool(visible(sample(AlertsResult, key), SHOP).alarms) is is_shown
    event = msgspec.structs.replace(sample(EventItem, "alarm.began"), data={"key": key})
    assert (visible(event, SHOP) is not None) is is_shown


@pytest.mark.parametrize(
    ("kind", "subject", "is_shown"),
    [
        ("program.moved", "shop", True),
        ("member.failed", "web1", True),
        ("program.moved", "bank", False),
        ("program.delayed", "", False),
        ("operator.command", "", False),
    ],
)
def test_events_are_filtered_by_their_subject(kind, subject, is_shown):
    event = msgspec.structs.replace(sample(EventItem, kind), subject=subject)
    assert (visible(event, SHOP) is not None) is is_shown


def test_no_pattern_covers_musters_own_signals():
    rights = rights_of(["use:sh*"])
    assert visible(sample(SignalItem, "shop.opened"), rights) is not None
    assert visible(sample(SignalItem, "shared.changed"), rights) is None
    assert visible(sample(SignalItem, "bank.opened"), rights) is None
