"""`muster postgres switchover` on the real handlers, in virtual time."""

import pytest

from muster.postgres.commands import servers
from testkit.database_site import DatabaseSite

REFUSAL = "Switchover failed, details: 412, candidate name does not match with sync_standby"


@pytest.fixture
def site(monkeypatch):
    return DatabaseSite(monkeypatch)


def test_a_switchover_waits_for_a_synchronous_standby(site, monkeypatch):
    """A new primary has none at first."""

    def patronictl(_context, _row, _host, argv):
        site.primary = argv[-1]
        return ""

    def catch_up(_actor):
        site.has_standby = site.hosts.heap.now > began + 20

    monkeypatch.setattr(servers, "run_beside", patronictl)
    site.has_standby = False
    site.run(2.0)
    began = site.hosts.heap.now
    site.at_step = catch_up

    outcome = site.muster("postgres switchover db")

    assert outcome.code == 0, outcome.stderr
    assert "waiting until db has a primary and a synchronous standby" in outcome.stderr
    assert site.ask("postgres.list").databases[0].primary == "h1"


def test_a_refusal_of_patroni_does_not_wait_for_the_timeout(site, monkeypatch):
    monkeypatch.setattr(servers, "run_beside", lambda *_: REFUSAL)
    began = site.hosts.heap.now

    outcome = site.muster("postgres switchover db")

    assert outcome.code == 1
    assert REFUSAL in outcome.stderr
    assert site.hosts.heap.now - began < servers.STALL_TIMEOUT_S / 4
