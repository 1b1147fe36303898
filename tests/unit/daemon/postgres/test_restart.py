"""`muster restart` returns once a database commits again."""

from __future__ import annotations

import pytest

from muster.client.errors import NotQuorate
from muster.control.cli.context import Context, Exit
from muster.scheduler.commands import waiting
from testkit.database_site import HOSTS, DatabaseSite


def delay_standby(site, for_s):
    """After the last server has restarted, Patroni takes so long to choose a synchronous one."""
    last_start = len(site.hosts.starts) + len(HOSTS)
    deadline = 0.0

    def at_step(_actor):
        nonlocal deadline
        if not deadline and len(site.hosts.starts) == last_start:
            deadline = site.hosts.heap.now + for_s
        site.has_standby = site.hosts.heap.now > deadline

    site.at_step = at_step


@pytest.mark.slow
@pytest.mark.parametrize(("for_s", "code"), [(60, 0), (1_000, 1)])
def test_a_restart_waits_for_commits(monkeypatch, for_s, code):
    site = DatabaseSite(monkeypatch)
    delay_standby(site, for_s)
    outcome = site.muster("restart db")
    assert (outcome.code, site.muster("postgres status").code) == (code, code)
    assert ("db accepts no commits" in outcome.stderr) == bool(code)


def test_a_restart_that_was_never_sent_is_not_called_stored(monkeypatch):
    """The quorum is lost while the command asks whether the database commits."""
    site = DatabaseSite(monkeypatch)
    version = site.program("db").version

    def call(method, **params):
        if method == "postgres.list":
            raise NotQuorate("not quorate")
        return site.ask(method, **params)

    monkeypatch.setattr(Context.client, "call", call)
    monkeypatch.setattr(waiting, "LEADER_TIMEOUT_S", 1.0)
    outcome = site.muster("restart db")
    assert (outcome.code, site.program("db").version) == (Exit.NOT_QUORATE, version)
    assert "stored" not in outcome.stderr
