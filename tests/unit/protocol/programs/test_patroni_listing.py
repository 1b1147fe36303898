"""The supervisor reads Patroni's keys, and decides on which data Patroni may start."""

from __future__ import annotations

import json

import pytest

from muster_protocol.effects import DeadlineReached
from muster_protocol.programs.postgres.generations import Database, Report
from muster_protocol.programs.postgres.listing import Listing, Timing
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.programs.postgres.supervision.machine import SupervisorMachine


def sync(leader: str, standby: str) -> str:
    return json.dumps({"leader": leader, "sync_standby": standby})


def effects_of(machine, event, results):
    """Those of an event and its consequences. `results`: by the type of a step or a check."""
    done = []
    events = [event]
    for each in events:
        for effect in machine.handle(each, now=0):
            done.append(effect)
            if isinstance(effect, m.Step) or type(effect) in results:
                events.append(results.get(type(effect), m.StepDone()))
    return done


@pytest.mark.parametrize(
    ("leader", "state", "waits"),
    [("n1", "running", True), ("n1", "stopped", False), ("n2", "running", False)],
)
def test_only_a_leader_with_a_standby_needs_a_successor(leader, state, waits):
    members = {"members/n1": '{"state": "running"}', "members/n2": json.dumps({"state": state})}
    values = {"leader": leader, **members}
    assert Listing({**values, "sync": sync("n2", "")}).needs_successor("n1") == waits
    assert not Listing(values).needs_successor("n1"), "without synchronous mode"


def test_slots_have_the_names_that_patroni_gives_them():
    members = dict.fromkeys(("members/n1", "members/Web-2.example", "members/it's"), "{}")
    assert Listing(members).slots("n1") == ["web_2_example", "itu0039s"]
    config = json.dumps({"postgresql": {"use_slots": False}})
    assert Listing({**members, "config": config}).slots("n1") == []


@pytest.mark.parametrize(("config", "ttl_s"), [("", 30), ('{"ttl": 5}', 20), ('{"ttl": "60"}', 60)])
def test_the_ttl_is_the_one_that_patroni_uses(config, ttl_s):
    assert Listing({"config": config}).timing.ttl == ttl_s


@pytest.mark.parametrize(("stamp", "is_old"), [(None, False), (0, True), (1, True), (2, False)])
@pytest.mark.parametrize(
    ("values", "is_dispensable"),
    [
        ({"leader": "n1"}, False),
        ({"sync": sync("n1", "n2")}, False),
        ({"leader": "n2", "sync": sync("n2", "n1")}, False),
        ({"leader": "n2", "sync": sync("n2", "n3")}, True),
    ],
)
def test_an_old_copy_starts_only_if_it_cannot_be_promoted(stamp, is_old, values, is_dispensable):
    machine = SupervisorMachine("n1", now=0)
    machine.handle(DeadlineReached(), now=0)
    machine.handle(m.Observed(report=Report(role="waiting")), now=0)
    machine.handle(m.Ordered(Database(generation="g"), {"n1": "192.0.2.1"}), now=0)
    effects = machine.handle(m.Prepared(Listing({**values, "stamps/n1": "2"}), stamp), now=0)
    assert (m.Configure("192.0.2.1") in effects) == (is_dispensable or not is_old)


@pytest.mark.parametrize("has_gate", [True, False])
def test_a_stop_withdraws_the_gate_after_the_checkpoint_and_before_patroni(has_gate):
    machine = SupervisorMachine("n1", now=0)
    results = {
        m.Observe: m.Observed(report=Report(role="primary"), runs_as_primary=True),
        m.SendReport: m.Ordered(Database(generation="g"), {"n1": "192.0.2.1"}, has_gate),
        m.Prepare: m.Prepared(Listing(), None),
    }
    done = []

    def handle(event):
        for effect in machine.handle(event, now=0):
            done.append(type(effect))
            if isinstance(effect, m.Step):
                handle(results.get(type(effect), m.StepDone()))

    for event in (DeadlineReached(), DeadlineReached(), m.StopRequested()):
        handle(event)
    order = [each for each in done if each in (m.Checkpoint, m.WithdrawGate, m.AskToStop)]
    assert order == [m.Checkpoint, *[m.WithdrawGate] * has_gate, m.AskToStop]


@pytest.mark.parametrize(
    ("role", "streams", "writes"),
    [("starting", True, True), ("starting", False, False), ("standby", True, False)],
)
def test_an_idle_primary_writes_the_wal_that_a_rewound_standby_waits_for(role, streams, writes):
    """After a switch of the segment, such a standby needs one more record to become consistent."""
    machine = SupervisorMachine("n1", now=0)
    primary = Report(role="primary", standbys={"n2": "streaming"} if streams else {})
    database = Database(generation="g", reports={"n1": primary, "n2": Report(role=role)})
    admission = m.Admission(outcome="admits", slots=())
    results = {
        m.Observe: m.Observed(report=primary),
        m.SendReport: m.Ordered(database, {"n1": "192.0.2.1"}),
        m.Prepare: m.Prepared(Listing(), None),
        m.Check: m.Checked(closed_ports={}, admission=admission, replication=None),
    }
    assert (m.WriteWal() in effects_of(machine, DeadlineReached(), results)) == writes


@pytest.mark.parametrize(
    "obstacle", ["", "has space", "serves", "paused", "no successor", "both full", "standby"]
)
def test_a_primary_that_has_stopped_on_a_full_disk_hands_over(obstacle):
    """Patroni alone starts and promotes it again and again, and each time it crashes."""
    machine = SupervisorMachine("n1", now=0)
    values = {
        "leader": "n2" if obstacle == "standby" else "n1",
        "sync": sync("n1", "" if obstacle == "no successor" else "n2"),
        "config": json.dumps({"pause": obstacle == "paused"}),
        "members/n2": '{"state": "running"}',
    }
    reports = {"n2": Report(role="standby", is_disk_low=obstacle == "both full")}
    results = {
        m.Observe: m.Observed(
            report=Report(role="starting"),
            listing=Listing(values),
            runs_as_primary=obstacle == "serves",
            is_disk_full=obstacle != "has space",
        ),
        m.SendReport: m.Ordered(Database(generation="g", reports=reports), {"n1": "192.0.2.1"}),
        m.Prepare: m.Prepared(Listing(), None),
    }
    events = DeadlineReached(), DeadlineReached(), m.PatroniAsked(Timing()), m.KeyChanged()
    done = [effect for event in events for effect in effects_of(machine, event, results)]
    kills = [each for each in done if isinstance(each, m.KillServer)]
    assert kills == ([] if obstacle else [m.KillServer(yields=True)])
