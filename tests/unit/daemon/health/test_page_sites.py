"""What the page and `muster top` show on an ordinary day."""

from __future__ import annotations

import re
from html import unescape

from msgspec.structs import replace

from muster.health.commands.live_top import everything
from muster.health.page.collect import ProgramDetails
from muster.health.page.document import document, program_document
from muster_protocol.control import postgres
from muster_protocol.control.methods import Problem
from muster_protocol.control.programs import EndedRow, InstanceRow
from muster_protocol.control.queues import QueueRow, QueuesResult
from muster_protocol.control.rollouts import DeclarationRow, HistoryResult
from muster_protocol.control.routes import RouteRow, RoutesResult
from muster_protocol.control.sites import PrimaryRow, RouteTraffic, SitesResult, TrafficRow
from muster_protocol.health.database_figures import DatabaseFigures, Lag
from muster_protocol.programs.postgres.archives import Span
from muster_protocol.programs.records import Program, Task
from muster_protocol.types import Severity
from testkit.sights import WALL, a_program, an_event, healthy


def words(page):
    body = page.partition("<main>")[2].partition("</main>")[0]
    return " ".join(unescape(re.sub("<[^>]*>", " ", body)).split())


def with_site(*databases):
    history = [TrafficRow(requests=600, errors=x, mean_s=0.04) for x in (0, 0, 30, 0)]
    route = RouteTraffic(
        route="shop.test", program="shop", requests=2_400, errors=30, mean_s=0.04, history=history
    )
    rows = [
        RouteRow(name=name, program="shop", member="", port=80, backends=[])
        for name in ("shop.test", "quiet.test")
    ]
    routes = [route, replace(route, route="removed.test")]
    sites = SitesResult(last_s=2_400, routes=routes, databases=list(databases))
    return replace(healthy(), sites=sites, routes=RoutesResult(routes=rows))


def test_a_site_has_its_totals_and_marks_at_the_times_of_releases_and_failovers():
    versions = [
        DeclarationRow(number=n, program=Program(task=Task()), user="", node="", wall=WALL - age_s)
        for n, age_s in ((1, 9_000), (2, 1_800))
    ]
    moved = replace(
        an_event(1, "shop moved"), type="program.moved", subject="shop", wall=WALL - 600
    )
    view = replace(
        with_site(),
        histories={"shop": HistoryResult(name="shop", declarations=versions, current=2)},
        events=[moved, replace(moved, subject="other", wall=WALL - 60)],
    )
    page = document(view)
    marks = set(re.findall(r'd="M([\d.]+) 0v30" class="(\w+)"', page))
    assert marks == {("25.0", "release"), ("75.0", "failover")}
    for text in ("Requests: 2,400 up to 60 a minute", "30 (1.2 %)", "40 ms", "No requests: quiet"):
        assert text in words(page)
    assert "removed.test" not in page


def test_a_daemon_that_has_just_started_claims_nothing_about_earlier_times():
    view = with_site()
    page = document(replace(view, sites=replace(view.sites, known_s=600)))
    assert re.search(r"Sites since \d\d:", words(page))
    assert '<rect width="75.0" height="30" class="unknown">' in page
    assert "Sites in the last 40 minutes" in words(document(view))


def test_top_has_the_requests_of_a_programs_routes():
    (line,) = (x for x in map("".join, everything(with_site())) if x.startswith("  shop "))
    assert line.split()[-4:] == ["4800", "60", "40", "ms"]


def test_a_database_has_the_figures_of_its_present_primary_only():
    figures = DatabaseFigures(
        is_primary=True,
        connections=12,
        connections_max=97,
        size_bytes=3 * 2**30,
        lags={"web2": Lag(2_048, 0.25)},
    )
    archive = postgres.ArchiveRow(
        **dict.fromkeys(("repository", "request", "error"), ""),
        **dict.fromkeys(("keep_days", "interval_s", "backup_at"), 1),
        **dict.fromkeys(("is_backing_up", "is_request_done"), False),
        restorable=[Span(WALL - 60, None)],
    )
    row = postgres.DatabaseRow(
        **dict.fromkeys(("is_stopped", "needs_recovery", "is_restoring"), False),
        name="db",
        version=17,
        url="",
        primary="web1",
        servers=[
            postgres.ServerRow(node="web1", role="primary"),
            postgres.ServerRow(node="web2", role="standby", replication="synchronous"),
            postgres.ServerRow(node="web3", role="down"),
        ],
        is_writable=True,
        problems={},
        archive=archive,
    )

    def shown(measured_on):
        view = with_site(PrimaryRow(name="db", node=measured_on, figures=figures))
        return words(document(replace(view, databases=postgres.DatabasesResult(databases=[row]))))

    expected = (
        r"web1 . web2: synchronous , lag 2 KiB, 250 ms ! web3: down 12 of 97 3 GiB \S+ to now"
    )
    assert re.search(expected, shown("web1"))
    assert "12 of 97" not in shown("web3")


def test_a_job_has_its_last_result_and_next_run_and_a_queue_its_numbers():
    ended = EndedRow(node="web1", epoch=1, code=0, why="", wall=WALL - 60)
    job = replace(
        a_program("backup", "", "scheduled"),
        program=Program(task=Task(command=("true",), once=True), cron="0 3 * * *"),
        copies=[InstanceRow(copy="0", state="scheduled", ended=ended)],
        next_wall=WALL + 60,
    )
    counts = {"waiting": 1_200, "running": 4, "planned": 0, "failed": 2, "done": 9}
    view = healthy()
    view = replace(
        view,
        programs=replace(view.programs, programs=[job]),
        queues=QueuesResult(queues=[QueueRow(name="mails", counts=counts, oldest_wall=WALL - 30)]),
    )
    assert re.search(r"next run .* UTC . succeeded \d\d:", words(document(view)))
    assert "mails 1,200 4 0 ! 2 9 30 seconds" in words(document(view))


def test_no_headline_that_says_all_is_well_stands_above_what_is_wrong():
    view = healthy()
    shop = next(row for row in view.rows if row.name == "shop")
    for severity, verdict in ((Severity.WARNING, "HEALTHY"), (Severity.ERROR, "DEGRADED")):
        problem = Problem(what="it fails", key="route-errors:shop", severity=severity)
        view = replace(view, status=replace(view.status, verdict=verdict, problems=[problem]))
        for page in (document(view), program_document(view, shop, ProgramDetails())):
            assert "it fails" in page
            assert ("<h1>\u2713" in page) != ("What is wrong" in page)
