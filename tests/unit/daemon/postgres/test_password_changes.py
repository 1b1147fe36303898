"""The cluster finishes the change of a password, and keeps the URLs of all versions current."""

from __future__ import annotations

import contextlib
import itertools
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from muster.control.requests import Caller
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import Refused
from muster_protocol.programs.members import changed_members
from muster_protocol.programs.postgres.urls import Url, parse_url
from muster_protocol.programs.records import Program, Task
from muster_protocol.store.versions import NEWEST
from muster_protocol.types import Address
from testkit.database_site import DatabaseSite, Killed

URL = "database-url"
CHANGE = "db shop --for web --new-password"


def release(*command, **options):
    return Program(task=Task(command=command or ("serve",)), **options)


def shop(monkeypatch, **options):
    """`web` has two versions, and shares its database with `mailer`."""
    site = DatabaseSite(monkeypatch, **options)
    site.add("db shop --for web --for mailer")
    site.put("web", release("serve", "1"), secrets={"other": b"1"})
    site.put("web", release("serve", "2"), secrets={"other": b"2"})
    site.put("mailer", release())
    return site


@pytest.fixture
def site(monkeypatch):
    return shop(monkeypatch)


def url_of(site, name="web"):
    (secrets,) = site.running(name)
    return secrets[URL]


def outcome(site, old):
    """Returns the results of a change that users can see. `old`: the URL from before it."""
    seen = {"revoked": not site.admits(old)}
    seen["unfinished"] = site.ask("postgres.list").databases[0].new_passwords
    for name in ("web", "mailer"):
        starts = sum(each == name for each, *_ in site.hosts.starts)
        seen[name] = site.admits(url_of(site, name)), starts, site.program(name).number
    site.ask("programs.rollback", name="web")
    site.run(3.0)
    return seen | {"after a rollback": site.admits(url_of(site))}


CHANGED = {
    "revoked": True,
    "unfinished": [],
    "web": (True, 3, 2),
    "mailer": (True, 2, 1),
    "after a rollback": True,
}
UNTOUCHED = CHANGED | {"revoked": False, "web": (True, 2, 2), "mailer": (True, 1, 1)}


def killer(victim, step):
    """For `at_step`, with the counter of the victim's steps."""
    steps = itertools.count()

    def at_step(actor):
        if actor == victim and next(steps) == step:
            raise Killed

    return at_step, steps


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["command", "primary", "leader"])
def test_a_change_has_the_same_outcome_whoever_is_killed_at_any_step(monkeypatch, victim):
    outcomes = []
    for step in itertools.count():
        site = shop(monkeypatch)
        old = url_of(site)
        site.at_step, steps = killer(victim, step)
        with contextlib.suppress(Killed):
            site.add(CHANGE)
        site.run(10.0)
        site.at_step = lambda _: None
        has_begun = site.daemon.audited.count("postgres add") > 3  # those of the first `add`
        outcomes.append(has_begun)
        assert outcome(site, old) == (CHANGED if has_begun else UNTOUCHED), step
        if next(steps) <= step:
            break
    assert sum(outcomes) > 4
    assert all(outcomes) == (victim != "command")


def test_the_command_returns_once_all_programs_run_with_the_new_password(site):
    old = url_of(site)
    said = site.add(CHANGE).stderr
    assert all(f"{name} restarts with the secret" in said for name in ("web", "mailer"))
    assert outcome(site, old) == CHANGED


@pytest.mark.slow
def test_one_request_changes_a_password_but_only_once_a_standby_can_have_it(site):
    old = url_of(site)
    site.has_standby = False
    site.ask("postgres.user", name="db", database="shop", is_new=True)
    site.run(20.0)
    assert url_of(site) == old
    assert site.admits(old)
    site.has_standby = True
    site.run(10.0)
    assert outcome(site, old) == CHANGED


def test_a_late_confirmation_does_not_finish_the_next_change(site):
    old = url_of(site)
    site.has_standby = False
    first = site.ask("postgres.user", name="db", database="shop", is_new=True)
    site.ask("postgres.user", name="db", database="shop", is_new=True)
    fields = {"name": "db", "verifiers": {"shop": first.verifier}}
    with pytest.raises(Refused, match="only the servers"):
        site.ask("patroni.confirm", **fields)
    site.ask("patroni.confirm", Caller(1, 1, 1, kind="program", name="db"), **fields)
    site.run(10.0)
    assert url_of(site) == old


def test_a_program_that_fails_after_its_restart_is_only_a_warning(site):
    site.put("mailer", release("exit", "1", "1"))
    assert "exit code 1" in site.add(CHANGE).stderr


@pytest.mark.slow
def test_no_password_is_revoked_while_a_paused_rollout_keeps_instances_from_restarting(site):
    for command in ("serve", "3"), ("exit", "1", "1"):
        site.put("web", release(*command, replicas=3, on_failure="pause"))
        site.run(30.0)
    with pytest.raises(Refused, match="first run muster rollback web"):
        site.ask("postgres.user", name="db", database="shop", is_new=True)
    site.run(10.0)
    assert all(site.admits(each[URL]) for each in site.running("web"))
    site.ask("programs.rollback", name="web")
    site.add(CHANGE)
    site.run(60.0)
    assert [site.admits(each[URL]) for each in site.running("web")] == [True] * 3


@pytest.mark.slow
def test_the_command_names_the_instances_that_a_failed_restart_leaves_behind(site):
    site.put("web", release("serve", "3", replicas=3, on_failure="pause"))
    site.run(30.0)
    launch = site.hosts._launch

    def crash(host, machine, effect):
        launch(host, machine, effect)
        site.hosts.heap.at(
            1.0, site.hosts._exit, host, machine, host.processes[effect.run.epoch], 1
        )

    site.hosts._launch = crash
    assert "cannot connect until you deploy web again" in site.add(CHANGE).stderr


@pytest.mark.slow
@pytest.mark.parametrize(("command", "code"), [(("serve", "4"), 0), (("exit", "1", "9"), 8)])
def test_a_change_waits_for_the_verdict_of_a_trial_that_may_pause(site, command, code):
    site.put("web", release("serve", "3", replicas=3, on_failure="pause"))
    site.run(30.0)
    site.ask("programs.put", name="web", program=release(*command, replicas=3), replace=True)
    site.run(1.0)
    outcome = site.muster(f"postgres add {CHANGE}")
    assert (outcome.code, "is on trial" in outcome.stderr) == (code, True), outcome.stderr
    assert all(site.admits(each[URL]) for each in site.running("web"))


@pytest.mark.parametrize("version", [7, NEWEST])
def test_the_command_sets_the_password_for_servers_of_0_6(monkeypatch, version):
    site = shop(monkeypatch, is_old=True)
    site.daemon.node.cluster_version = lambda: version
    old = url_of(site)
    site.add(CHANGE)
    assert [site.admits(x) for x in (old, url_of(site), url_of(site, "mailer"))] == [0, 1, 1]
    site.daemon.node.cluster_version = lambda: NEWEST
    site.run(6.0)
    site.ask("programs.rollback", name="web", to=1)
    site.run(3.0)
    assert site.admits(url_of(site))


@pytest.mark.slow
def test_an_upgrade_spreads_no_password_that_an_interrupted_command_has_only_stored(monkeypatch):
    site = shop(monkeypatch, is_old=True)
    site.daemon.node.cluster_version = lambda: 7
    site.ask("postgres.user", name="db", database="shop", is_new=True)
    site.daemon.node.cluster_version = lambda: NEWEST
    site.is_old = False
    site.run(10.0)
    assert site.admits(url_of(site))
    site.add("db shop --for web")
    assert all(site.admits(url_of(site, name)) for name in ("web", "mailer"))


@pytest.mark.slow
def test_nothing_new_is_stored_before_the_cluster_has_the_version(site):
    site.daemon.node.cluster_version = lambda: 7
    site.is_old = True
    site.run(1.0)
    site.is_old = False
    before = len(site.hosts.log)
    site.add(CHANGE)
    site.add("db blog --for web --replace")
    written = repr(site.hosts.log[before:])
    assert not any(x in written for x in ("_passwords", "outdated", ".given-"))
    assert site.admits(url_of(site))


@pytest.mark.slow
def test_a_rollback_restarts_the_good_instances_that_have_the_revoked_password(site):
    options = {"replicas": 3, "on_failure": "rollback"}
    site.put("web", release("serve", "3", **options))
    site.run(60.0)
    site.ask("postgres.user", name="db", database="shop", is_new=True)
    site.run(0.5)
    site.put("web", release("exit", "1", "1", **options))
    site.run(60.0)
    assert site.program("web").task.command == ("serve", "3")
    assert [site.admits(each[URL]) for each in site.running("web")] == [True] * 3


@pytest.mark.slow
@pytest.mark.parametrize(("name", "database"), [("db", "blog"), ("db17", "shop")])
def test_a_version_keeps_its_database_after_the_program_has_got_another(site, name, database):
    site.create("db17", port=5442, patroni_port=8018)
    first = parse_url(url_of(site))
    site.add(f"{name} {database} --for web --replace")
    second = url_of(site)
    site.add("db shop --for mailer --new-password")
    assert url_of(site) == second
    assert site.admits(second, name)
    site.ask("programs.rollback", name="web", to=2)
    site.run(3.0)
    assert site.admits(url_of(site))
    assert replace(parse_url(url_of(site)), password=first.password) == first


@pytest.mark.slow
def test_a_job_and_a_stopped_program_get_the_password_without_a_start(site):
    site.ask("programs.stop", name="mailer")
    site.put("web", Program(task=Task(command=("exit", "0", "1"), once=True)))
    starts = len(site.hosts.starts)
    site.add(CHANGE)
    site.run(10.0)
    assert len(site.hosts.starts) == starts
    assert all(site.admits(site.hosts.secrets(name)[URL]) for name in ("web", "mailer"))


@pytest.mark.slow
def test_only_the_members_that_have_the_url_restart(site):
    members = tuple(Task(name=name, command=("serve",)) for name in ("app", "cache", "jobs"))
    site.put("web", Program(task=Task(members=members)), kept_secrets=(f"app/{URL}", f"jobs/{URL}"))
    before = site.program("web")
    site.ask("postgres.user", name="db", database="shop", is_new=True)
    site.run(3.0)
    assert changed_members(before, site.program("web")) == ("app", "jobs")
    assert [site.admits(each) for each in site.hosts.secrets("web").values()] == [True, True]


@pytest.mark.slow
def test_a_stolen_url_does_not_bring_the_next_password(site):
    old = url_of(site)
    site.add("db blog --for blog")
    for name, secret in ("blog", URL), ("stranger", URL), ("mailer", "copy"):
        site.put(name, release(), secrets={secret: old})
    site.add(CHANGE)
    for name, secret in ("blog", URL), ("stranger", URL), ("mailer", "copy"):
        assert site.hosts.secrets(name)[secret] == old


@pytest.mark.slow
def test_a_password_that_the_operator_has_chosen_stays(site):
    own = replace(parse_url(url_of(site)), password="correct_horse").text().encode()
    site.put("web", release(), secrets={URL: own})
    assert site.hosts.secrets("web")[URL] == own


@pytest.mark.slow
def test_the_url_of_a_removed_database_does_not_pass_to_its_successor(site):
    old = url_of(site)
    site.ask("programs.remove", name="db")
    site.run(8.0)
    site.create("db2")
    site.add("db2 shop --for blog")
    site.run(6.0)
    assert site.hosts.secrets("web")[URL] == old


@pytest.mark.slow
def test_a_restored_database_gets_the_present_passwords(site):
    backup = dict(site.roles)
    site.add(CHANGE)
    site.roles = backup
    assert not site.admits(url_of(site))
    site.ask("postgres.await-backup", name="db", config=b"", holds_programs=False)
    site.run(1.0)
    site.ask("postgres.found", name="db", node="h0", source="backup")
    site.run(3.0)
    assert site.admits(url_of(site))


@pytest.mark.slow
def test_a_url_gains_a_host_once_its_server_runs_and_loses_one_without_a_restart(site):
    """The host `new` has no worker."""
    site.daemon.idle["new"] = {}
    first = url_of(site)
    site.put("db", replace(site.program("db"), on=("h0", "h1", "h2", "new")))
    assert site.hosts.secrets("web")[URL] == first
    site.put("db", replace(site.program("db"), on=("h0", "h1", "new")))
    assert parse_url(site.hosts.secrets("web")[URL]).servers == ("10.0.0.0:5432", "10.0.0.1:5432")
    assert url_of(site) == first
    version = site.program("web").version
    site.put("db", replace(site.program("db"), on=("h0", "h1", "h2")))
    assert site.program("web").version == version + 1
    site.ask("programs.rollback", name="web")
    site.run(3.0)
    assert url_of(site) == first


@pytest.mark.slow
def test_a_leader_that_lacks_a_member_keeps_its_address(site):
    first = url_of(site)
    members = site.daemon.members()
    site.daemon.node.members = lambda: members[:2]
    site.run(6.0)
    assert site.hosts.secrets("web")[URL] == first


@pytest.mark.parametrize("state", [MemberState.SUSPECT, MemberState.FAILED, MemberState.STOPPED])
def test_the_former_address_of_a_reinstalled_host_restarts_nothing(site, state):
    first = url_of(site)
    *others, host = site.daemon.members()
    former = {"id": "f" * 16, "address": Address("10.0.9.9", 7411), "state": MemberState.FAILED}
    twin = SimpleNamespace(**vars(host) | former)
    host.state, host.since = state, twin.since + 1
    site.daemon.node.members = lambda: [*others, host, twin]
    site.run(10.0)
    assert url_of(site) == first


@pytest.mark.slow
def test_a_url_keeps_its_form_until_add_is_repeated(site):
    first = url_of(site)
    site.create("db", address="192.0.2.90/24")
    site.run(40.0)
    assert site.hosts.secrets("web")[URL] == first
    site.add("db shop --for web")
    assert parse_url(url_of(site)).servers == ("192.0.2.90:5432",)
    site.create("db", address="192.0.2.91/24")
    assert parse_url(url_of(site)).servers == ("192.0.2.91:5432",)
    assert url_of(site, "mailer") == first


def test_only_urls_as_muster_writes_them_are_recognized():
    of_0_6 = b"postgresql://shop:" + b"0f" * 16
    of_0_6 += b"@[2001:db8::1]:5432,10.0.0.2:5432/shop?sslmode=require"
    of_0_6 += b"&target_session_attrs=read-write&connect_timeout=3"
    url = Url("shop", "0f" * 16, ("[2001:db8::1]:5432", "10.0.0.2:5432"), form="hosts")
    assert (parse_url(of_0_6), url.text().encode()) == (url, of_0_6)
    for other in (of_0_6 + b"0", of_0_6.replace(b"/shop?", b"/blog?"), b"\xff", b""):
        assert parse_url(other) is None
