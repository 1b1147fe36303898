"""Which notices and signals become events, and with which texts."""

from __future__ import annotations

import ast
import string
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from muster_protocol.base.wire.relay import Position
from muster_protocol.effects import Emit
from muster_protocol.health.event_rules import (
    CHANGES,
    IGNORED,
    NOTICES,
    REASONS,
    SIGNALS,
    Rule,
    of_notice,
    of_signal,
)
from muster_protocol.membership.lifeguard import REFUSED, SILENT
from muster_protocol.signals.relay import Relay, RelayReceived, StreamUp
from muster_protocol.signals.signal import check_pattern
from muster_protocol.types import NodeId

ROOT = Path(__file__).parents[4]
NAMES = {"a" * 32: "web1", "b" * 32: "web2"}
NOTIFIERS = {"notify": 0, "_notify": 0, "_report_once": 0, "Notify": 0, "Refusals": 0, "_tell": 0}
"""What makes a notice, and the argument that is its name."""


def named(node: str) -> str:
    return NAMES.get(node, node)


def notices_of_the_code() -> Iterator[tuple[str, str]]:
    """Every name that a notice has in the code, and where."""
    for path in sorted([*ROOT.glob("daemon/muster/**/*.py"), *ROOT.glob("protocol/**/*.py")]):
        relative = path.relative_to(ROOT).as_posix()
        if relative.startswith("simulator/muster_simulator/") or "/testing/" in relative:
            continue
        for call in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if not isinstance(call, ast.Call):
                continue
            function = call.func
            name = function.attr if isinstance(function, ast.Attribute) else ""
            name = function.id if isinstance(function, ast.Name) else name
            if name not in NOTIFIERS or len(call.args) <= NOTIFIERS[name]:
                continue
            given = call.args[NOTIFIERS[name]]
            if isinstance(given, ast.Constant) and isinstance(given.value, str):
                is_member = relative.startswith(
                    "protocol/muster_protocol/membership/"
                ) and not given.value.startswith("discovery.")
                yield (f"membership.{given.value}" if is_member else given.value), relative


def words_of_the_code() -> set[str]:
    """Every text in the daemon's code: some names are chosen first, and reported then."""
    return {
        constant.value
        for path in ROOT.glob("daemon/muster/**/*.py")
        for constant in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(constant, ast.Constant) and isinstance(constant.value, str)
    }


@pytest.mark.slow
def test_every_notice_of_the_code_is_an_event_or_says_why_it_is_none() -> None:
    found = dict(notices_of_the_code())
    assert len(found) > 40, "the search finds what it should"
    nowhere = {name: where for name, where in found.items()
               if name not in NOTICES and name not in IGNORED}  # fmt: skip
    assert nowhere == {}
    assert not NOTICES.keys() & IGNORED.keys()


@pytest.mark.slow
def test_no_rule_waits_for_a_notice_that_nobody_makes() -> None:
    made = {*dict(notices_of_the_code()), *words_of_the_code()}
    assert {name for name in [*NOTICES, *IGNORED] if name not in made} == set()


def rules() -> list[Rule]:
    return [
        rule for table in (NOTICES, SIGNALS, CHANGES) for some in table.values() for rule in some
    ]


@pytest.mark.parametrize("rule", rules(), ids=lambda rule: rule.kind)
def test_every_rule_is_well_formed(rule: Rule) -> None:
    assert rule.severity in ("info", "warning", "error")
    check_pattern(rule.kind)
    for template in (rule.words, rule.cause):
        for _, name, spec, conversion in string.Formatter().parse(template):
            assert name is None or name.isidentifier(), "a template has no positions or attributes"
            assert not spec
            assert conversion is None
    assert not any(name.startswith("_") for name in rule.data)


def event_of(event: str, **fields: Any) -> tuple[str, str, str, str]:
    draft = of_notice(event, fields, named)
    assert draft is not None
    return draft.kind, draft.severity, draft.words, draft.cause


def test_leadership_is_reported_with_its_cause() -> None:
    role = "raft.role.changed"
    fields = {"was": "follower", "term": 7, "cause": "leader-silent"}
    assert event_of(role, role="candidate", **fields) == (
        "election.started", "info", "this node starts an election, after term 7", "leader-silent",
    )  # fmt: skip
    fields["was"] = "candidate"
    assert event_of(role, role="leader", **fields)[0] == "leadership.won"
    lost = {"role": "follower", "was": "leader", "term": 8}
    assert event_of(role, **lost, cause="no-majority")[:2] == ("leadership.lost", "warning")
    assert event_of(role, **lost, cause="handed-over")[:2] == ("leadership.lost", "info")
    follower = {"role": "follower", "was": "candidate", "term": 8, "cause": ""}
    assert of_notice(role, follower, named) is None


def test_ids_are_shown_as_names_in_words_and_as_ids_for_programs() -> None:
    draft = of_notice(
        "raft.electorate.changed",
        {"index": 4, "voters": ["a" * 32, "b" * 32, "c" * 32], "learners": []},
        named,
    )
    assert draft is not None
    assert draft.words == f"voters: web1, web2, {'c' * 32}"
    assert draft.numbered(1, 0.0).data["voters"] == f"{'a' * 32}, {'b' * 32}, {'c' * 32}"


def test_a_member_that_failed_is_reported_with_reason_and_accusers() -> None:
    data = {"node": "b" * 32, "name": "web2", "address": "10.0.0.2:7411", "incarnation": 3,
            "reason": REFUSED, "accusers": ["a" * 32]}  # fmt: skip
    draft = of_signal("cluster.node.failed", data, named, origin="a" * 32, me="a" * 32)
    assert draft is not None
    assert (draft.kind, draft.severity, draft.subject) == ("member.failed", "error", "web2")
    why = "the host is up, but musterd does not run there, reported by web1"
    assert (draft.words, draft.cause) == ("web2 has failed", why)
    assert {REFUSED, SILENT} == REASONS.keys()


def test_lost_signals_are_reported_with_their_number_and_whose_they_were() -> None:
    """As the relay reports them."""
    relay = Relay(node=NodeId("a" * 32), life="1")
    peer = NodeId("b" * 32)
    relay.handle(StreamUp(peer), now=0.0)
    for position in (Position("2", 5), Position("2", 12)):
        effects = relay.handle(RelayReceived(peer, position), now=0.0)
    (missed,) = effects
    assert isinstance(missed, Emit)
    draft = of_signal(missed.type, missed.data, named, origin="a" * 32, me="a" * 32)
    assert draft is not None
    assert draft.words == "7 signals of web2 were lost"
    assert draft.data == {"origin": peer, "count": 7}


def test_what_operators_command_is_reported_and_what_users_store_is_not() -> None:
    who = {"uid": 1000, "pid": 77}
    words = event_of("control.command", command="raft add", node="b" * 32, **who)[2:]
    assert words == ("operator: raft add (node=web2)", "user 1000, process 77")
    for command in ("put", "delete", "delete-prefix", "shared put", "shared count"):
        fields = {"command": command, "key": "patients/alice", **who}
        assert of_notice("control.command", fields, named) is None


def test_bytes_are_never_shown() -> None:
    fields = {"command": "x", "blob": b"secret", "uid": 0, "pid": 1}
    draft = of_notice("control.command", fields, named)
    assert draft is not None
    assert "secret" not in repr(draft)


def test_a_nodes_own_alert_is_reported_once_and_anothers_by_its_signal() -> None:
    data = {"alert_type": "agent_parked", "data": {"agent": "failure"}}
    alert = "cluster.health.alerted"
    assert of_signal(alert, data, named, origin="a" * 32, me="a" * 32) is None
    draft = of_signal(alert, data, named, origin="b" * 32, me="a" * 32)
    assert draft is not None
    assert (draft.words, draft.cause) == ("web2 reports: agent_parked", "agent: failure")


def test_a_field_that_is_missing_or_hostile_is_no_error() -> None:
    draft = of_signal("cluster.node.failed", {"name": "{0.__class__}"}, named, origin="", me="")
    assert draft is not None
    assert draft.words == "{0.__class__} has failed"
    assert draft.cause == ""
