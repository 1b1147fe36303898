"""The leader confirms or undoes the drain of a database's host, whatever becomes of the command."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.access.rights import rights_of
from muster_protocol.base import features
from muster_protocol.control.programs import DrainRow
from muster_protocol.control.visibility import visible
from muster_protocol.programs.postgres.declaration import Settings, declarations
from muster_protocol.programs.postgres.generations import DATABASES, Database, Report
from muster_protocol.programs.records import DRAINS, UNDONE_DRAINS, Program, Task, record_bytes
from muster_protocol.scheduler.drains import COMMITS_TIMEOUT_S, UNDONE_SHOWN_S
from muster_protocol.store.commands import Put, Transaction
from testkit.interruptions import Operator, killed_at_each_step
from testkit.program_cluster import ProgramsDaemon

HOSTS = ("h0", "h1", "h2")
UNDONE = DrainRow(node="h0", state="undone", databases=["db"])
SETTLED_S = COMMITS_TIMEOUT_S + 15.0
FATES = {"switches": False, "hangs": True, "loses-a-host": True}
"""Each case says how the database reacts to the drain of h0, and whether that undoes it."""


class Site:
    """A database whose primary is on h0. A switchover takes 4 s, unless it hangs."""

    def __init__(self, monkeypatch, fate):
        self.daemon = ProgramsDaemon()
        self.cluster = self.daemon.cluster
        self.operator = Operator(self.daemon, monkeypatch)
        self.fate = fate
        self.node = self.cluster.hosts[0].node
        self.drained_at = None
        settings = Settings(directory="/srv/db", version=15)
        program = declarations("db", settings, user="postgres", on=HOSTS)["db"]
        self.operator.ask("programs.put", name="db", program=program)
        self.daemon.run(5.0)
        self._report("h0", {"h1": "synchronous", "h2": "streaming"})
        self._follow()

    def _report(self, primary, standbys):
        stored = self.cluster.stored()
        reports = {
            self.cluster.names[slot]: Report(role="standby", epoch=entry.revision)
            for (_, slot), entry in stored.allocations.items()
        }
        reports[primary] = replace(reports[primary], role="primary", standbys=standbys)
        database = Database(cluster=stored.cluster, generation="a", reports=reports)
        self.cluster.change(Put(DATABASES + "db", record_bytes(database)))

    def _follow(self):
        if not self.cluster.stored().drains:
            self.cluster.heap.at(0.01, self._follow)
            return
        self.drained_at = self.cluster.heap.now
        if self.fate == "switches":
            self.cluster.heap.at(4.0, self._report, "h1", {"h2": "synchronous"})
        elif self.fate == "loses-a-host":
            self.cluster.reboot(self.cluster.hosts[2], 1_000.0)

    def outcome(self):
        """Whether h0 is drained, whether it runs a server, and what a client reads of the drain."""
        listed = self.operator.ask("programs.list")
        host = next(each for each in listed.hosts if each.name == "h0")
        return host.is_drained, bool(host.copies), listed.drains

    def undoings(self):
        operations = (command.operation for command in self.cluster.log)
        changes = (x for each in operations if isinstance(each, Transaction) for x in each.then)
        return sum(change.key.startswith(UNDONE_DRAINS) for change in changes)


def expected(fate):
    return (False, True, [UNDONE]) if FATES[fate] else (True, False, [])


@pytest.mark.slow
@pytest.mark.parametrize("fate", FATES)
def test_a_drain_has_the_same_outcome_wherever_the_command_is_killed(monkeypatch, fate):
    stored = 0
    for site in killed_at_each_step(lambda: Site(monkeypatch, fate), "drain", "h0"):
        site.daemon.run(SETTLED_S if fate == "hangs" else 30.0)
        if site.drained_at is None:
            assert (stored, site.outcome()) == (0, (False, True, []))
        else:
            stored += 1
            assert site.outcome() == expected(fate)
        if stored == 8 and fate == "hangs":  # it only repeats the same query for two minutes
            break
    assert stored >= 8


@pytest.mark.slow
@pytest.mark.parametrize("fate", FATES)
def test_a_drain_has_the_same_outcome_whenever_the_leader_dies(monkeypatch, fate):
    for step in range(8, 24, 2):
        site = Site(monkeypatch, fate)
        outcome = site.operator.with_new_leader_at(step, "drain", "h0")
        assert outcome.code == FATES[fate], outcome.stderr
        assert ("db cannot commit without h0, so the drain is" in outcome.stderr) == FATES[fate]
        site.daemon.run(10.0)
        assert site.outcome() == expected(fate)
        assert "undrain" not in site.daemon.audited


@pytest.mark.parametrize("fate", FATES)
def test_a_clients_drain_ends_once_although_each_step_has_another_leader(monkeypatch, fate):
    site = Site(monkeypatch, fate)
    site.operator.depose_at_each_change(DRAINS + site.node)
    assert site.operator.client.programs.drain("h0").is_checked
    assert site.outcome()[2] == [replace(UNDONE, state="checking")]
    site.daemon.run(SETTLED_S)
    assert site.outcome() == expected(fate)
    assert site.undoings() == FATES[fate]


def test_a_lost_host_undoes_the_drain_long_before_its_deadline(monkeypatch):
    site = Site(monkeypatch, "loses-a-host")
    assert site.operator.muster("drain", "h0").code == 1
    assert site.cluster.heap.now - site.drained_at < 20.0


def test_the_last_report_of_a_dead_primary_confirms_no_drain(monkeypatch):
    site = Site(monkeypatch, "hangs")
    site.cluster.reboot(site.cluster.hosts[0], 1_000.0)
    outcome = site.operator.muster("drain", "h2")
    assert (outcome.code, "db cannot commit without h2" in outcome.stderr) == (1, True)


@pytest.mark.slow
def test_a_repeated_drain_keeps_its_check_and_no_vote_drops_it(monkeypatch):
    site = Site(monkeypatch, "hangs")
    site.operator.client.programs.drain("h0")
    site.daemon.run(10.0)  # the server has left, and the database does not commit
    assert site.operator.muster("drain", "h0").code == 1
    assert site.operator.muster("drain", "h0", "--no-vote").code == 0
    site.daemon.run(SETTLED_S)
    assert site.outcome() == (True, False, [])
    assert not site.cluster.stored().undone_drains


def test_a_stopped_database_undoes_no_drain(monkeypatch):
    site = Site(monkeypatch, "hangs")
    site.operator.client.programs.drain("h0")
    site.operator.client.programs.stop("db")
    site.daemon.run(SETTLED_S)
    assert site.outcome() == (True, False, [])


@pytest.mark.slow
def test_a_leader_whose_clock_was_ahead_does_not_put_off_the_deadline(monkeypatch):
    site = Site(monkeypatch, "hangs")
    site.cluster.clocks_jump = True
    site.cluster.clocks_ahead_s = 3_600.0
    site.operator.client.programs.drain("h0")
    site.daemon.run(5.0)
    site.cluster.clocks_ahead_s = 0.0
    site.daemon.run(SETTLED_S)
    assert site.outcome() == expected("hangs")


@pytest.mark.parametrize("how", ["undrain", "a day"])
def test_an_undone_drain_is_shown_until(monkeypatch, how):
    site = Site(monkeypatch, "loses-a-host")
    assert site.operator.muster("drain", "h0").code == 1
    hidden = visible(site.operator.ask("programs.list"), rights_of(["view:web"]))
    assert hidden.drains == [replace(UNDONE, databases=[])]
    if how == "undrain":
        site.operator.client.programs.undrain("h0")
    else:
        site.cluster.clocks_ahead_s = UNDONE_SHOWN_S + COMMITS_TIMEOUT_S
        site.daemon.run(1.0)
    assert site.outcome()[2] == []


def test_an_earlier_cluster_stores_no_check_and_the_command_undoes_the_drain(monkeypatch):
    site = Site(monkeypatch, "loses-a-host")
    site.daemon.node.cluster_version = lambda: features.CHECKED_DRAINS.cluster_version - 1
    outcome = site.operator.muster("drain", "h0")
    assert (outcome.code, "so the drain is undone" in outcome.stderr) == (1, True)
    site.daemon.run(10.0)
    assert site.outcome() == (False, True, [])
    assert "undrain" in site.daemon.audited
    assert site.undoings() == 0


def test_a_drain_that_somebody_has_ended_is_not_said_to_go_on(monkeypatch):
    """Another operator undrains the host before its program has left."""
    daemon = ProgramsDaemon()
    operator = Operator(daemon, monkeypatch)
    operator.ask("programs.put", name="web", program=Program(task=Task(command=("x",))))
    daemon.run(5.0)
    (allocation,) = daemon.cluster.stored().allocations.values()
    host = daemon.cluster.names[allocation.record.node]

    def undrain(_step):
        if daemon.cluster.stored().drains:
            operator.ask("hosts.undrain", node=host)

    outcome = operator.muster("drain", host, at_step=undrain)
    assert (outcome.code, f"{host} is no longer drained" in outcome.stderr) == (1, True)
    assert "stays drained" not in outcome.stderr
