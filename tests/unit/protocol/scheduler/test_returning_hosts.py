"""Which leases prove that the site has had no outage."""

from types import SimpleNamespace

from muster_protocol.programs.exchange import HostFacts, HostLoad, WorkerRenewal
from muster_protocol.programs.records import StoredRecord, WorkerSession
from muster_protocol.scheduler.returning_hosts import LEASE_PROVEN_AFTER_S, ReturningHosts
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.scheduler.worker_sessions import WorkerSessions

NODE, OLD, NEW = "a" * 32, "1" * 32, "2" * 32
STORED = StoredPrograms(revision=9, sessions={OLD: StoredRecord(8, WorkerSession(node=NODE), 3)})


def leader():
    sessions = WorkerSessions(now=0.0)
    returning = ReturningHosts(Survey(sessions, "weighted"), now=0.0)

    def renew(session, now):
        renewal = WorkerRenewal(int(now) + 1, session, session == NEW, HostFacts("b"), HostLoad())
        sessions.receive(NODE, renewal, now)
        returning.update(STORED, now=now)

    return SimpleNamespace(renew=renew, has_lease_since=returning.has_lease_since)


def test_a_lease_counts_from_the_revision_at_which_it_was_opened():
    it = leader()
    it.renew(OLD, 0.0)
    it.renew(OLD, LEASE_PROVEN_AFTER_S)
    assert [it.has_lease_since(revision) for revision in (2, 3, 9)] == [False, True, True]


def test_a_late_renewal_of_an_ended_lease_proves_nothing():
    it = leader()
    it.renew(OLD, 0.0)
    assert not it.has_lease_since(9)
    it.renew(NEW, LEASE_PROVEN_AFTER_S)
    assert not it.has_lease_since(9)
