"""The commands, the URLs and the scheduling of a database's proxies, in virtual time."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from cryptography import x509
from msgspec.structs import replace

from muster.control.requests import Caller
from muster.postgres.commands import creating
from muster.postgres.commands.applications import shared_users
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.postgres import proxies
from muster_protocol.programs.postgres.declaration import Settings, declarations
from muster_protocol.programs.postgres.urls import Url, parse_url, with_parts
from muster_protocol.programs.reasons import Code, Plain
from muster_protocol.programs.records import Allocation, Container, Program, Task
from muster_protocol.programs.requirements import is_too_new, required_features
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.database_urls import authority_of
from muster_protocol.scheduler.entries import Entries
from muster_protocol.scheduler.placement import is_refusal
from muster_protocol.types import Address
from testkit.database_site import DatabaseSite
from testkit.program_cluster import KEYS

WEB = Program(task=Task(command=("serve",)))
SERVER = Caller(1, 1, 1, kind="program", name="db")
ENTRY = replace(SERVER, name="db-proxy")
PASSWORD = "0f" * 16


def proxy(port=6432):
    return proxies.declaration("db", Address(proxies.ENTRY_IP, port), user="postgres")


@pytest.fixture
def site(monkeypatch):
    made = DatabaseSite(monkeypatch)
    made.add("db shop --for early")
    made.put("early", WEB)
    made.put("db-proxy", proxy())
    made.add("db shop --for web")
    made.put("web", WEB)
    return made


def url_of(site, name):
    (secrets,) = site.running(name)
    return parse_url(secrets["database-url"])


@pytest.mark.slow
def test_a_url_changes_its_form_only_when_add_is_repeated(site):
    site.add("db shop --for early --for web --new-password")
    site.run(3.0)
    early, web = url_of(site, "early"), url_of(site, "web")
    assert (early.form, early.password) == ("hosts", web.password)
    assert web.text() == f"postgresql://shop:{web.password}@169.254.54.32:6432/shop"
    assert site.admits(web.text().encode())

    site.add("db shop --for early")
    site.add("db shop --for web --direct")
    assert (url_of(site, "early"), url_of(site, "web")) == (web, early)


@pytest.mark.slow
def test_a_url_follows_the_port_of_the_proxies_and_outlasts_them(site):
    site.put("db-proxy", proxy(7000))
    assert url_of(site, "web").servers == ("169.254.54.32:7000",)
    site.ask("programs.remove", name="db")
    site.run(3.0)
    assert "db-proxy" not in site.hosts.stored().programs
    assert url_of(site, "web").servers == ("169.254.54.32:7000",)


@pytest.mark.slow
def test_proxies_that_a_program_uses_are_not_removed(site):
    with pytest.raises(Refused, match="web reaches its database through db-proxy"):
        site.ask("programs.remove", name="db-proxy")
    site.add("db shop --for web --direct")
    site.ask("programs.remove", name="db-proxy")
    assert site.ask("postgres.list").databases[0].problems == {}


@pytest.mark.slow
def test_a_program_whose_proxies_are_gone_is_a_problem(site):
    for method in ("programs.stop", "programs.remove"):
        site.ask(method, name="db-proxy")
    site.run(3.0)
    (text,) = site.ask("postgres.list").databases[0].problems
    assert "has no proxies, so web cannot connect" in text


@pytest.mark.slow
def test_the_proxies_are_no_client_of_their_own(site):
    assert site.muster("postgres add db shop --for db-proxy").code == 2
    site.ask(
        "postgres.give",
        name="db",
        database="shop",
        program="db-proxy",
        secret="url",
        through_proxy=True,
    )
    site.put("db-proxy", proxy(7000))
    site.run(30.0)
    assert len(site.running("db-proxy")) == 3


@pytest.mark.parametrize(
    ("allocation", "refusal", "is_awaited"),
    [
        (Allocation(), "", True),
        (Allocation(), say(Code.UNCHECKED), True),
        (Allocation(failures=1), "", False),
        (Allocation(), Plain("it may run on h0 only"), False),
        (Allocation(), say(Code.PULLING), False),
    ],
)
def test_placement_waits_only_for_an_entry_that_is_about_to_start(
    site, allocation, refusal, is_awaited
):
    """A program with a volume would wait for that host without a timeout."""
    stored = replace(
        site.hosts.stored(), allocations={("db-proxy", "n"): SimpleNamespace(record=allocation)}
    )
    fit = Entries(stored).fit("web", "n", lambda *_: refusal)
    assert (fit is None) if is_awaited else is_refusal(fit)


def test_the_url_of_an_operators_own_proxy_is_left_alone():
    assert parse_url(f"postgresql://shop:{PASSWORD}@10.0.0.9:6432/shop".encode()) is None


def test_the_parts_go_where_their_url_goes_and_replace_no_own_secret():
    url = Url("shop", PASSWORD, ("[2001:db8::1]:5432", "10.0.0.2:5432"), "hosts").text().encode()
    own = {"app/database-url": url, "database-user": b"own", "other": b"x"}
    assert with_parts(own, lambda _: b"CA") == own | {
        "app/database-host": b"2001:db8::1,10.0.0.2",
        "app/database-port": b"5432",
        "app/database-name": b"shop",
        "app/database-password": PASSWORD.encode(),
        "app/database-ca": b"CA",
    }


def test_the_authority_comes_without_its_key_and_only_with_the_password(site):
    url, read = url_of(site, "web"), site.hosts.registry.read
    pem = authority_of(url, ["db"], read, KEYS)
    assert b"PRIVATE" not in pem
    assert len(x509.load_pem_x509_certificates(pem)) == 1
    assert authority_of(replace(url, password=PASSWORD), ["db"], read, KEYS) == b""


@pytest.mark.slow
def test_a_member_that_names_a_part_gets_the_url_alone(site):
    app = Container(image="app:1", secret_env={"PGPASSWORD": "database-password"})
    members = Task(name="app", container=app), replace(WEB.task, name="cache")
    site.put("web", Program(task=Task(members=members)), kept_secrets=("app/database-password",))
    assert site.program("web").task.secrets == ("app/database-url",)


@pytest.mark.slow
def test_an_entry_leaves_a_drained_host_after_all_other_programs(site, monkeypatch):
    def on_h2():
        node = next(x.id for x in site.daemon.members() if x.name == "h2")
        allocations = site.hosts.stored().allocations.items()
        return {name for (name, _), x in allocations if x.record.session and x.record.node == node}

    site.put("stuck", replace(WEB, on=("h2",)))
    site.ask("hosts.drain", node="h2", vote=False)
    site.daemon.run(20.0)
    assert on_h2() == {"stuck", "db-proxy"}
    site.put("db-proxy", proxy(7000))
    site.daemon.run(30.0)
    assert on_h2() == {"stuck", "db-proxy"}, "it has not started again"
    site.ask("programs.remove", name="stuck")
    site.daemon.run(5.0)
    assert on_h2() == set()


@pytest.mark.slow
def test_a_program_runs_only_beside_an_entry_and_starts_after_it(site, monkeypatch):
    def why_not(host, check):
        is_bare = site.hosts.names[host.node] == "h2" and check.name == "db-proxy"
        return Plain("it lacks haproxy") if is_bare else ""

    def hosts_of(name):
        return sorted(
            x.node for x in site.ask("programs.list", name=name).programs[0].copies if x.node
        )

    site.ask("hosts.drain", node="h2", vote=False)
    site.run(10.0)
    with monkeypatch.context() as patch:
        patch.setattr(site.hosts, "_why_not", why_not)
        site.ask("hosts.undrain", node="h2")
        site.put("web", replace(WEB, replicas=3))
        site.put("early", replace(WEB, replicas=3))
        site.run(30.0)
        assert (hosts_of("web"), hosts_of("early")) == (["h0", "h1"], ["h0", "h1", "h2"])
        reasons = [str(x.reason) for x in site.ask("programs.explain", name="web").choices]
        assert "it needs db-proxy there: it lacks haproxy" in reasons
    site.run(40.0)
    assert [name for name, *_ in site.hosts.starts[-2:]] == ["db-proxy", "web"]


def test_an_entry_that_does_not_reach_the_gate_is_a_problem(site):
    def report(host, *, is_connected):
        node = site.daemon.node
        node.config = replace(node.config, node=replace(node.config.node, name=host))
        orders = site.ask("patroni.entry", ENTRY, name="db", is_connected=is_connected)
        assert orders.gates == ["10.0.0.0", "10.0.0.1", "10.0.0.2"]
        return site.ask("postgres.list").databases[0]

    assert report("h0", is_connected=True).cut_off_proxies == ["h1", "h2"]
    report("h1", is_connected=True)
    assert report("h2", is_connected=True).problems == {}
    ((text, fix),) = report("h1", is_connected=False).problems.items()
    assert "on h1 does not reach the primary" in text
    assert "TCP port 6432 to h0" in fix
    site.reported["h0"] = {"is_switching": True}
    site.run(1.0)
    ((text, fix),) = site.ask("postgres.list").databases[0].problems.items()
    assert (text.endswith("wait for its switchover"), fix) == (True, "muster logs db")
    site.ask("programs.stop", name="db-proxy")
    site.run(3.0)
    ((text, fix),) = site.ask("postgres.list").databases[0].problems.items()
    assert ("does not run on h0, h1, h2" in text, fix) == (True, "muster start db-proxy")


def test_two_urls_cannot_have_the_same_parts(site):
    outcome = site.muster("postgres add db other --for web --secret database")
    assert (outcome.code, "name another --secret" in outcome.stderr) == (8, True)


def test_only_the_proxies_get_a_certificate_and_it_does_not_open_patroni(site):
    entry, gate = (site.ask("patroni.tunnel", x, name="db").files for x in (ENTRY, SERVER))
    of_servers = authority_of(url_of(site, "web"), ["db"], site.hosts.registry.read, KEYS).decode()
    assert entry["tunnel-ca.pem"] == gate["tunnel-ca.pem"] != of_servers
    site.ask("programs.stop", name="db-proxy")
    site.ask("programs.remove", name="db-proxy")
    site.put("db-proxy", WEB)
    for method, name in [
        ("patroni.secrets", "db-proxy"),
        *(("patroni.tunnel", x) for x in ("web", "db-proxy")),
    ]:
        with pytest.raises(Refused, match="only the"):
            site.ask(method, replace(SERVER, name=name), name="db")


@pytest.mark.parametrize("listen", ["0.0.0.0:6432", "169.254.54.32:70000", "127.0.0.254:1\nx"])
def test_an_entry_cannot_be_declared_on_another_address(site, listen):
    task = replace(proxy().task, command=(proxy().task.command[0], listen))
    with pytest.raises(UsageError, match="create --proxy"):
        site.put("db-proxy", replace(proxy(), task=task))


def test_proxies_wait_for_the_daemons_and_the_workers_of_their_release():
    assert max(each.cluster_version for each in required_features(proxy())) == 8
    assert is_too_new(proxy(), worker_version=7)


def test_add_warns_of_programs_that_can_read_the_password():
    own = Program(task=replace(WEB.task, user="shop"))
    boxed = Program(task=Task(container=Container(image="app:1")))
    programs = {"web": WEB, "cron": WEB, "own": own, "boxed": boxed}
    assert "same Unix user as cron," in next(shared_users(programs, ["web"]))
    assert "same Unix user as web, cron," in next(shared_users(programs, ["future"]))
    for owners in (["own"], ["boxed"], ["web", "cron"]):
        assert list(shared_users(programs, owners)) == []


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        ({"address": "198.51.100.90/24"}, True),
        ({"address": "2001:db8::90/64"}, True),
        ({"address": "198.51.100.90/24", "allow": ("198.51.100.1/32",)}, False),
        ({"address": "192.0.2.90/24"}, False),
    ],
)
def test_an_address_in_a_second_network_needs_allow(settings, is_refused):
    members = SimpleNamespace(members=[SimpleNamespace(address="192.0.2.1:7411")])
    notes = []
    context = SimpleNamespace(
        requests=SimpleNamespace(members=lambda: members),
        terminal=SimpleNamespace(note=notes.append),
    )
    database = declarations("db", Settings(directory="/a", version=15, **settings), user="", on=())[
        "db"
    ]
    args = SimpleNamespace(proxy=False)
    creating._check_network(args, context, database, before=database)
    assert len(notes) == is_refused, "a database that exists only gets a warning"
    if is_refused:
        with pytest.raises(UsageError, match="add --allow"):
            creating._check_network(args, context, database, before=None)
