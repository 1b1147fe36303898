"""`muster postgres switchover` on the real handlers, in virtual time."""

import pytest

from muster.postgres.commands import servers
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres.listing import Listing
from testkit.database_site import DatabaseSite

COMMAND = "postgres switchover db"
REFUSAL = "Switchover failed, details: 412, candidate name does not match with sync_standby"


class Site(DatabaseSite):
    """h0 is the primary, and h1 its successor."""

    def __init__(self, monkeypatch):
        super().__init__(monkeypatch)
        self.candidates = []
        self.patronictl = self.promote
        self.dead_daemon = ""

    def promote(self, host):
        self.primary = host
        self.reported.clear()
        return ""

    def after(self, delay_s, action):
        due = self.hosts.heap.now + delay_s
        self.at_step = lambda _actor: self.hosts.heap.now > due and action()

    def report(self, host, **fields):
        self.reported[host] = fields
        self.run(2.0)

    def _run_beside(self, _context, _row, host, argv, write=None):
        if host == self.dead_daemon:
            raise LocalError(f"{host} does not answer")
        if "patronictl" in argv:
            self.candidates.append(argv[argv.index("--candidate") + 1])
            write(self.patronictl(self.candidates[-1]).encode())


@pytest.fixture
def site(monkeypatch):
    return Site(monkeypatch)


@pytest.mark.parametrize("commits_alone", [False, True])
def test_a_switchover_waits_for_a_synchronous_standby(site, commits_alone):
    """A new primary has none at first."""
    site.has_standby = False
    site.report("h0", commits_alone=commits_alone)
    site.after(20, lambda: setattr(site, "has_standby", True))

    outcome = site.muster(COMMAND)

    assert (outcome.code, site.primary) == (0, "h1"), outcome.stderr
    assert "waiting until db has a standby that is ready" in outcome.stderr


def test_a_refusal_of_patroni_does_not_wait_for_the_timeout(site):
    site.patronictl = lambda _host: REFUSAL
    began = site.hosts.heap.now

    outcome = site.muster(COMMAND)

    assert outcome.code == 1
    assert REFUSAL in outcome.stderr
    assert site.hosts.heap.now - began < servers.STALL_TIMEOUT_S / 4


@pytest.mark.parametrize(("checkpoint_s", "code"), [(40, 0), (400, 1)])
def test_a_request_that_patroni_keeps_is_no_refusal(site, checkpoint_s, code):
    """The primary serves during Patroni's own checkpoint."""

    def give_up(host):
        site.report("h0", is_switching=True)
        site.after(checkpoint_s, lambda: site.promote(host))
        return "Switchover failed, details: 503, Switchover status unknown"

    site.patronictl = give_up

    outcome = site.muster(COMMAND)

    assert outcome.code == code, outcome.stderr
    assert ("has not ended yet" in outcome.stderr) == bool(code)


def test_a_second_command_does_not_move_the_primary_again(site):
    site.report("h0", is_switching=True)
    site.after(5, lambda: site.promote("h1"))

    outcome = site.muster(COMMAND)

    assert (outcome.code, site.candidates) == (0, [])
    assert "h1 has taken over meanwhile" in outcome.stderr


def test_the_slower_of_two_commands_succeeds_too(site):
    def come_late(host):
        site.promote(host)
        raise LocalError("h0: Member h0 is not the leader of cluster db")

    site.patronictl = come_late

    assert site.muster(COMMAND).code == 0


@pytest.mark.parametrize(
    ("reports", "candidates"),
    [
        ({"h1": {"fault": "refuses-all"}}, ["h2"]),
        ({"h2": {"closed_ports": {"h1": 6432}}}, ["h2"]),
        ({"h2": {"closed_ports": {"h0": 5432, "h1": 5432}}}, ["h1"]),
        ({host: {"fault": "refuses-one"} for host in ("h0", "h1")}, ["h1"]),
        ({host: {"fault": "refuses-one"} for host in ("h1", "h2")}, []),
    ],
)
def test_a_successor_has_no_fault_that_the_primary_lacks(site, reports, candidates):
    """Both standbys are synchronous here."""
    for host, fields in reports.items():
        site.report(host, **fields)

    outcome = site.muster(COMMAND)

    assert (outcome.code, site.candidates) == (0 if candidates else 1, candidates)


@pytest.mark.parametrize(("return_s", "has_problem"), [(10, False), (100, True)])
def test_the_restart_of_the_former_primary_is_no_problem(site, return_s, has_problem):
    def promote(host):
        site.promote(host)
        site.report(host, closed_ports={"h0": 5432})
        site.after(return_s, site.reported.clear)
        return ""

    site.patronictl = promote

    outcome = site.muster(COMMAND)

    assert (outcome.code, "firewall" in outcome.out) == (0, has_problem)


@pytest.mark.parametrize(("report_s", "code"), [(5, 0), (100, 1)])
def test_a_switchover_may_follow_the_change_to_synchronous_mode_at_once(site, report_s, code):
    site.report("h0", commits_alone=True, standbys={"h1": "streaming", "h2": "streaming"})
    site.after(report_s, site.reported.clear)

    outcome = site.muster(COMMAND)

    assert (outcome.code, "synchronous_mode=true" in outcome.stderr) == (code, bool(code))


def test_ctrl_c_does_not_claim_to_have_stopped_patroni(site):
    def interrupt(_host):
        raise KeyboardInterrupt

    site.patronictl = interrupt

    outcome = site.muster(COMMAND)

    assert (outcome.code, "may go on" in outcome.stderr) == (130, True)


@pytest.mark.parametrize(("host", "role"), [("h1", "successor"), ("h0", "primary")])
def test_no_switchover_begins_without_both_daemons(site, host, role):
    site.dead_daemon = host

    outcome = site.muster(COMMAND)

    assert (outcome.code, site.candidates) == (1, [])
    assert f"the {role} of db does not answer" in outcome.stderr


def test_a_switchover_says_that_the_database_is_stopped(site):
    site.ask("programs.stop", name="db")
    site.daemon.run(10.0)

    assert "is stopped" in site.muster(COMMAND).stderr


@pytest.mark.parametrize(
    ("request_text", "is_switching"),
    [
        ("{}", False),
        ('{"leader":"h0","member":"h1"}', True),
        ('{"leader":"h0","member":"h1","scheduled_at":"2030-01-01T03:00:00+00:00"}', False),
    ],
)
def test_only_a_request_for_now_counts_as_a_switchover(request_text, is_switching):
    assert Listing({"failover": request_text}).is_switching is is_switching
