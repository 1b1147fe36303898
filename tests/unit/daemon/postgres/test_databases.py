"""Databases on the real handlers and scheduler. The tests play the part of the servers."""

from __future__ import annotations

import itertools
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from muster.control.requests import Caller, handler_of
from muster.postgres.handlers.databases import DatabaseHandlers
from muster.postgres.handlers.patroni import PatroniHandlers
from muster.scheduler.commands.progress import activities
from muster_protocol.access.rights import rights_of
from muster_protocol.control import permissions
from muster_protocol.control.methods import METHODS
from muster_protocol.control.postgres import PatroniValue
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.postgres.declaration import Settings, declarations
from muster_protocol.programs.postgres.generations import Database, Founding, Report, founding
from muster_protocol.programs.records import Program, Task
from muster_protocol.scheduler.databases import GRACE_S, database_problems, primary_first
from muster_protocol.scheduler.secret_files import contents
from muster_protocol.types import Severity
from testkit.program_cluster import KEYS, ME, ProgramsDaemon

SETTINGS = Settings(directory="/srv/db", version=15)
SERVER = Caller(1, 1, 1, rights=rights_of(["view:db"]), kind="program", name="db")
WEB = Program(task=Task(command=("serve",)))


class Site:
    def __init__(self) -> None:
        self.daemon = ProgramsDaemon()
        self.hosts = tuple(each.name for each in self.daemon.members())
        self.program = declarations("db", SETTINGS, user="postgres", on=self.hosts)["db"]
        self.generation = ""

    async def ask(self, method: str, caller: Caller = ME, **fields: Any) -> Any:
        params = METHODS[method].params(name="db", **fields)
        permissions.check(method, params, caller.rights, who="it")
        audit = SimpleNamespace(command=lambda *_: None)
        handlers = [each(self.daemon.node, audit) for each in (DatabaseHandlers, PatroniHandlers)]
        return await handler_of(method, handlers)(params, caller)

    async def put(self, name: str, program: Program, **fields: Any) -> None:
        await self.daemon.ask("programs.put", name=name, program=program, replace=True, **fields)
        self.daemon.run(2.0)

    async def report(self, number: int, role: str, **fields: Any) -> Database:
        node = self.daemon.node
        node.config = replace(node.config, node=replace(node.config.node, name=self.hosts[number]))
        report = Report(role=role, generation=self.generation, **fields)
        return (await self.ask("patroni.report", SERVER, report=report)).database

    async def serve(self, *states: str, **fields: Any) -> None:
        """The first host leads, and the others have these states."""
        standbys = dict(zip(self.hosts[1:], states, strict=False))
        await self.report(0, "primary", standbys=standbys, **fields)
        for number in (1, 2):
            await self.report(number, "standby")

    async def row(self, name: str) -> Any:
        return (await self.daemon.ask("programs.list", name=name)).programs[0]

    async def secrets(self, name: str) -> dict[str, bytes]:
        program = (await self.row(name)).program
        read = self.daemon.cluster.registry.read
        return contents(KEYS, name, program.task.secrets, read, program.secrets_id)


@pytest.fixture
async def site() -> Site:
    made = Site()
    await made.put("db", made.program)
    databases = [await made.report(number, "waiting") for number in range(3)]
    made.generation = databases[-1].generation
    await made.serve("synchronous", "streaming")
    return made


def test_a_generation_begins_by_itself_only_with_the_newest_data_of_all_hosts() -> None:
    states = [("", 0, 0), ("old", 9, 900), ("new", 2, 500), ("new", 3, 100), ("new", 3, 200)]
    options = [Report(role="waiting", generation=g, timeline=t, wal_end=w) for g, t, w in states]
    for chosen in itertools.product([None, Report(role="standby"), *options], repeat=3):
        reports = {host: each for host, each in zip("abc", chosen, strict=True) if each}
        plan = founding(Database(has_begun=True), "abc", reports)
        is_clear = all(x in options[2:] for x in chosen) or all(x is options[1] for x in chosen)
        assert isinstance(plan, Founding) == is_clear, chosen
        if is_clear:
            assert reports[plan.founder] is max(chosen, key=options.index)
            assert not plan.source


async def test_a_recovered_cluster_trusts_the_wal_and_not_its_old_keys(site: Site) -> None:
    node = site.daemon.node
    node.cluster_identity = SimpleNamespace(cluster="f" * 32)
    with pytest.raises(Refused, match="restored or recovered"):
        await site.ask("patroni.keys", SERVER, generation=site.generation)
    assert not (await site.report(0, "waiting", wal_end=5)).generation
    assert not (await site.report(1, "waiting", wal_end=9)).generation
    database = await site.report(2, "waiting", wal_end=7)
    keys = (await site.ask("patroni.keys", SERVER, generation=database.generation)).keys
    assert keys["sync"][1].value == f'{{"leader":"{site.hosts[1]}","sync_standby":null}}'


async def test_a_removal_keeps_keys_and_passwords(site: Site) -> None:
    async def kept() -> object:
        await site.ask("postgres.give", database="shop", program="web", secret="url")
        await site.put("web", WEB)
        listing = await site.ask("patroni.keys", SERVER, generation=site.generation)
        return listing.keys["sync"], (await site.secrets("web"))["url"]

    before = await kept()
    for name in ("db", "web"):
        await site.daemon.ask("programs.remove", name=name)
    await site.put("web", WEB)
    assert await site.secrets("web") == {}
    await site.put("db", site.program)
    assert await kept() == before


async def test_a_url_lists_all_hosts_and_reaches_only_the_members_that_keep_it(site: Site) -> None:
    await site.ask("postgres.give", database="shop", program="web", secret="url")
    group = Task(members=tuple(replace(WEB.task, name=name) for name in ("app", "cache")))
    await site.put("web", Program(task=group), kept_secrets=("app/url",))
    ((path, url),) = (await site.secrets("web")).items()
    assert path == "app/url"
    assert b"@10.0.0.0:5432,10.0.0.1:5432,10.0.0.2:5432/shop?sslmode=require&target_" in url


async def test_others_reach_neither_the_keys_nor_another_database(site: Site) -> None:
    deployer = Caller(1, 1, 1, rights=rights_of(["deploy"]), kind="token", name="db")
    write = {"key": "sync", "value": None, "expected": 0}
    for caller in (deployer, replace(SERVER, name="web")):
        for method, fields in (("patroni.keys", {}), ("patroni.write", write)):
            with pytest.raises(Refused, match="only the servers"):
                await site.ask(method, caller, generation=site.generation, **fields)
        with pytest.raises(Refused, match="only the servers"):
            await site.ask("patroni.secrets", caller)
    assert (await site.ask("patroni.keys", generation=site.generation)).keys
    limited = replace(deployer, rights=rights_of(["deploy:web", "deploy:db"]))
    with pytest.raises(Refused, match="for all names"):
        await site.ask("postgres.give", limited, database="shop", program="web", secret="url")
    for change in ({"command": ("cat",)}, {"environment": {"PATH": "/tmp"}}):
        program = replace(site.program, task=replace(site.program.task, **change))
        with pytest.raises(Refused, match="a limited deploy cannot"):
            await site.put("db", program, caller=limited)


async def test_a_primary_that_hands_over_is_not_behind_a_firewall(site: Site) -> None:
    await site.serve("synchronous", "streaming", is_switching=True)
    await site.report(1, "standby", closed_ports={site.hosts[0]: 5432})
    assert (await site.ask("postgres.list")).databases[0].problems == {}


async def test_a_standby_on_a_silent_host_is_not_called_behind(site: Site) -> None:
    await site.serve("synchronous", "behind")
    overview = await site.daemon.overview(deadline=1e9)
    silent = tuple(replace(each, unanswered_s=60.0) for each in overview.leases)
    view = replace(overview, leases=silent), site.daemon.node.names()
    (problem,) = database_problems(*view, {}, wall=0)
    assert problem.text.endswith(f"on {site.hosts[2]} does not report: its host or daemon is down")


async def test_each_way_to_lose_commits_or_redundancy_is_a_problem(site: Site) -> None:
    async def problems() -> list[tuple[Severity, str]]:
        view = await site.daemon.overview(deadline=1e9), site.daemon.node.names()
        known = {each.key: each for each in database_problems(*view, {}, wall=0)}
        assert all(each.severity is Severity.INFO for each in known.values())
        later = database_problems(*view, known, wall=GRACE_S)
        return [(each.severity, " ".join(each.text.split()[-2:])) for each in later]

    assert await problems() == []
    await site.serve("synchronous", "behind", is_paused=True)
    assert await problems() == [(Severity.WARNING, "is behind"), (Severity.WARNING, "is paused")]
    await site.serve("synchronous", "streaming", closed_ports={"gone": 5432}, is_disk_low=True)
    assert await problems() == [(Severity.WARNING, f"on {site.hosts[0]}")]
    await site.serve("synchronous", "streaming", closed_ports={site.hosts[1]: 8008})
    assert await problems() == [(Severity.WARNING, f"of {site.hosts[1]}")]
    assert (await site.ask("postgres.list")).databases[0].servers[0].is_cut_off
    await site.serve("synchronous", "streaming", is_archive_late=True)
    assert await problems() == [(Severity.WARNING, "not archived")]
    await site.serve("synchronous")
    await site.report(2, "starting", note="start failed")
    assert await problems() == [(Severity.WARNING, "start failed")]
    await site.daemon.ask("hosts.drain", node=site.hosts[2])
    assert await problems() == [(Severity.INFO, "is drained")]
    await site.serve()
    assert await problems() == [(Severity.ERROR, "commits wait")]
    await site.serve("streaming", commits_alone=True)
    assert await problems() == [(Severity.INFO, "is drained"), (Severity.INFO, "lose commits")]
    await site.serve(commits_alone=True)
    assert await problems() == [(Severity.WARNING, "one copy")]
    await site.serve(confirmed_by="cdc")
    assert await problems() == [(Severity.ERROR, "primary's disk")]
    await site.report(0, "starting")
    assert await problems() == [(Severity.ERROR, "no primary")]
    (fix,) = (await site.ask("postgres.list")).databases[0].problems.values()
    assert fix.startswith(f"muster undrain {site.hosts[2]}")


@pytest.mark.parametrize(
    ("role", "fault", "kind", "severity"),
    [
        ("primary", "refuses-all", "database", Severity.ERROR),
        ("primary", "refuses-one", "database-clients", Severity.WARNING),
        ("standby", "refuses-all", "database-clients", Severity.WARNING),
        ("standby", "cannot-stream", "standby", Severity.WARNING),
        ("starting", "cannot-start", "standby", Severity.WARNING),
    ],
)
async def test_a_fault_is_a_problem_in_the_servers_words(site: Site, role, fault, kind, severity):
    fields = {"fault": fault, "note": "its own words"}
    if role == "primary":
        await site.serve("synchronous", "streaming", **fields)
    else:
        await site.serve("synchronous", *(["streaming"] if fault == "refuses-all" else []))
        await site.report(2, role, **fields)
    view = await site.daemon.overview(deadline=1e9), site.daemon.node.names()
    known = {each.key: each for each in database_problems(*view, {}, wall=0)}
    (problem,) = database_problems(*view, known, wall=GRACE_S)
    assert (problem.key, problem.severity) == (f"{kind}:db", severity)
    assert problem.text.endswith(": its own words")


async def test_a_password_that_is_not_set_is_a_problem(site: Site) -> None:
    await site.serve("synchronous", "streaming", sets_passwords=True)
    await site.ask("postgres.user", database="shop", is_new=True)
    (text,) = (await site.ask("postgres.list")).databases[0].problems
    assert "has not set the new password of shop" in text


async def test_an_older_cluster_stores_the_message_but_no_fault(site: Site) -> None:
    site.daemon.node.cluster_version = lambda: 7
    database = await site.report(2, "starting", fault="cannot-start", note="its own words")
    stored = database.reports[site.hosts[2]]
    assert (stored.fault, stored.note) == ("", "its own words")


async def test_a_drain_leaves_two_current_servers(site: Site) -> None:
    await site.daemon.ask("hosts.drain", node=site.hosts[2])
    with pytest.raises(Refused, match="needs two current servers") as refused:
        await site.daemon.ask("hosts.drain", node=site.hosts[0])
    assert not refused.value.details
    await site.daemon.ask("hosts.drain", node=site.hosts[0], vote=False)


@pytest.mark.parametrize(
    ("standbys", "is_paused", "is_host_dead", "is_temporary"),
    [
        (("streaming", "streaming"), False, False, True),
        (("synchronous", "behind"), False, False, True),
        (("synchronous",), False, False, True),
        (("synchronous",), False, True, False),
        (("synchronous", "streaming"), True, False, False),
    ],
)
async def test_a_refused_drain_is_temporary_while_a_standby_returns(
    site: Site, standbys, is_paused, is_host_dead, is_temporary
) -> None:
    await site.serve(*standbys, is_paused=is_paused)
    if is_host_dead:
        site.daemon.cluster.end_worker(site.daemon.cluster.hosts[2])
        site.daemon.run(15.0)
    with pytest.raises(Refused, match="the database db") as refused:
        await site.daemon.ask("hosts.drain", node=site.hosts[0])
    assert refused.value.details.get("temporary", False) == is_temporary


@pytest.mark.slow
async def test_a_restart_waits_for_each_standby_and_takes_the_primary_last(site: Site) -> None:
    await site.daemon.ask("programs.restart", name="db")
    for count in (1, 2, 3):
        site.daemon.run(12.0)
        row = await site.row("db")
        restarted = [each.node for each in row.copies if each.version == row.program.version]
        assert (len(restarted), site.hosts[0] in restarted) == (count, count == 3)
        shown = activities((row, each) for each in row.copies)
        assert any("needs two current servers" in each.text for each in shown) == (count < 3)
        await site.serve("synchronous", "streaming")


async def test_a_restart_that_waits_for_a_failing_standby_says_why(site: Site) -> None:
    await site.daemon.ask("programs.restart", name="db")
    site.daemon.run(12.0)
    row = await site.row("db")
    (restarted,) = (each.node for each in row.copies if each.version == row.program.version)
    await site.report(site.hosts.index(restarted), "starting", fault="cannot-start", note="typo")
    site.daemon.run(3.0)
    row = await site.row("db")
    shown = activities((row, each) for each in row.copies)
    assert any(f"({restarted}: typo)" in each.text for each in shown)


async def test_a_primary_does_not_restart_while_no_standby_can_start(site: Site) -> None:
    await site.serve()
    await site.daemon.ask("programs.restart", name="db")
    for _ in range(40):
        for number in (1, 2):
            await site.report(number, "starting", fault="cannot-start", note="typo")
        site.daemon.run(1.0)
    row = await site.row("db")
    restarted = {each.node for each in row.copies if each.version == row.program.version}
    assert restarted == set(site.hosts[1:])


async def test_programs_of_a_restored_cluster_wait_for_their_database(site: Site) -> None:
    await site.ask("postgres.await-backup", config=b"", holds_programs=True)
    for number in range(3):
        assert not (await site.report(number, "waiting", wal_end=1)).generation
    await site.put("web", WEB)
    assert "the restore of the database db" in (await site.row("web")).copies[0].note
    await site.ask("postgres.found", node=site.hosts[0], source="backup")
    site.generation = (await site.report(0, "waiting")).generation
    await site.serve("synchronous")
    site.daemon.run(3.0)
    assert (await site.row("web")).state == "running"


async def test_a_database_that_cannot_work_is_refused(site: Site) -> None:
    with pytest.raises(UsageError, match="needs 3 hosts"):
        await site.put("db", replace(site.program, on=site.hosts[:2]))
    for change, text in (
        ({"allow": ("all trust",)}, "network"),
        ({"directory": "/srv/../a b"}, "plain absolute path"),
        ({"port": 8008}, "different ports"),
    ):
        programs = declarations("db", replace(SETTINGS, **change), user="", on=site.hosts)
        with pytest.raises(UsageError, match=text):
            await site.put("db", programs["db"])


async def test_a_paused_primary_is_not_drained(site: Site) -> None:
    await site.serve("synchronous", "streaming", is_paused=True)
    with pytest.raises(Refused, match="Patroni is paused"):
        await site.daemon.ask("hosts.drain", node=site.hosts[0])


async def test_a_backup_of_a_paused_database_is_restored_without_the_pause(site: Site) -> None:
    config = msgspec.json.encode(PatroniValue('{"pause":true,"ttl":40}'))
    await site.ask("postgres.await-backup", config=config, holds_programs=False)
    await site.report(0, "waiting")
    await site.ask("postgres.found", node=site.hosts[0], source="backup")
    listing = await site.ask(
        "patroni.keys", generation=(await site.report(0, "waiting")).generation
    )
    assert listing.keys["config"][1].value == '{"ttl":40}'


async def test_servers_of_an_ended_generation_do_not_displace_the_new_primary(site: Site) -> None:
    await site.ask("postgres.found", node=site.hosts[1], source="empty")
    await site.report(0, "primary", timeline=9)
    site.generation = (await site.report(2, "waiting", timeline=9)).generation
    await site.report(1, "primary", timeline=2)
    assert (await site.ask("postgres.list")).databases[0].primary == site.hosts[1]


async def test_exec_chooses_the_primary(site: Site) -> None:
    names = site.daemon.node.names()
    for number, host in enumerate(site.hosts):
        await site.report(number, "primary", timeline=number)
        overview = await site.daemon.overview(deadline=1e9)
        assert names[primary_first(overview, names, overview.instances)[0].slot] == host


async def test_a_program_from_a_backup_gets_its_own_database_again(site: Site) -> None:
    """`muster restore --only` brings back its URL, but not the record that it was given."""
    await site.ask("postgres.give", program="before", database="shop", secret="url")
    await site.put("before", WEB)
    await site.put("web", WEB, secrets={"url": (await site.secrets("before"))["url"]})
    await site.ask("postgres.give", program="web", database="shop", secret="url", dry_run=True)
    with pytest.raises(Refused, match="has another database"):
        await site.ask("postgres.give", program="web", database="blog", secret="url", dry_run=True)


async def test_a_program_keeps_the_database_that_it_has(site: Site) -> None:
    async def give(database: str, secret: str = "url", *, dry_run: bool = True) -> None:
        fields = {"database": database, "secret": secret, "dry_run": dry_run}
        await site.ask("postgres.give", program="web", **fields)

    await site.put("web", WEB, secrets={"own": b"postgresql://elsewhere"})
    await give("shop", dry_run=False)
    await give("blog", "second")
    for database, secret in (("blog", "url"), ("shop", "own")):
        with pytest.raises(Refused, match="has another database"):
            await give(database, secret)
    await give("blog", "second", dry_run=False)
    rotated = await site.ask("postgres.user", database="shop", is_new=True)
    assert rotated.holders == [("web", "url")]
    await give("shop")
    await give("shop", dry_run=False)
    moved = declarations("db", replace(SETTINGS, port=5442), user="postgres", on=site.hosts)
    await site.put("db", moved["db"])
    await give("shop")
