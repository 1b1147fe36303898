"""The page says what is wrong, and trusts no text from other nodes."""

from __future__ import annotations

import re
from collections import Counter
from html.parser import HTMLParser
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing
from msgspec.structs import replace

from muster.base.world import TrioClock
from muster.health.commands.live_top import everything
from muster.health.page.cache import CACHE_TTL_S, PageCache
from muster.health.page.collect import PageView, ProgramDetails
from muster.health.page.document import document, program_document
from muster.health.page.headline import headline
from muster.health.page.live_page import LivePage
from muster_protocol.control.methods import Problem
from muster_protocol.control.programs import (
    DataResult,
    DataRow,
    HostDataRow,
    HostRow,
    InstanceRow,
    MemberRow,
    ProgramLogItem,
    ProgramRow,
    RolloutRow,
)
from muster_protocol.control.rollouts import DeclarationRow, HistoryResult
from muster_protocol.control.routes import BackendRow, RouteRow, RoutesResult
from muster_protocol.errors import Refused
from muster_protocol.health.events import Draft
from muster_protocol.programs.reasons import Cause, Code
from muster_protocol.programs.records import AgentCode, Container, DataRules, Program, Route, Task
from testkit.sights import WALL, a_host, a_program, an_event, degraded, healthy, split

HOSTILE = "<script>alert(1)</script>\"'&"


class Reader(HTMLParser):
    """What users read, and the elements."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.words: list[str] = []
        self.tags: list[str] = []
        self.feed(page)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.tags.append(tag)

    def handle_data(self, data: str) -> None:
        if self.tags[-1:] not in (["style"], ["script"]):
            self.words.append(data)


def text(view: PageView) -> str:
    return words(document(view))


def words(page: str) -> str:
    return " ".join(" ".join(Reader(page).words).split())


def with_rows(*rows: ProgramRow) -> PageView:
    view = healthy()
    return replace(view, programs=replace(view.programs, programs=list(rows)))


def a_stack(tag: int) -> Program:
    images = {"db": "postgres:17", "app": f"shop:{tag}"}
    members = tuple(Task(name=name, container=Container(image=images[name])) for name in images)
    return Program(
        task=Task(members=members, data="/srv/shop"),
        number=tag,
        routes=(Route(name="shop.example.org", port=80),),
    )


def a_shop() -> tuple[PageView, ProgramDetails]:
    """A stack that has lost writes, and whose application is restarting."""
    members = [
        MemberRow(name="db", state="running", image="postgres:17", memory_bytes=2**26, cores=0.25),
        MemberRow(name="app", state="waiting", image="shop:2", problem="exit code 3", restarts=4),
    ]
    instance = InstanceRow(copy="0", state="running", node="web2", members=members)
    view = with_rows(
        ProgramRow(name="shop", state="running", copies=[instance], program=a_stack(2))
    )
    lost = {"node": "web2", "lost_since": WALL - 629, "lost_until": WALL - 600}
    moved = replace(an_event(1, "shop moved"), type="program.moved", subject="shop", data=lost)
    hosts = [HostDataRow(node="web3", wall=WALL - 9, trouble="it is full", aside=["/srv/old"])]
    volume = DataRow(
        name="shop", directory="/srv/shop", node="web2", pause_s=0, rules=DataRules(), hosts=hosts
    )
    versions = [
        DeclarationRow(
            number=n, program=a_stack(n), user="ci", node="web1", wall=WALL, state="healthy"
        )
        for n in (1, 2)
    ]
    details = ProgramDetails(
        history=HistoryResult(name="shop", declarations=versions, current=2),
        output=[ProgramLogItem(wall=WALL, node="web2", copy="0", epoch=1, text="app: no config")],
    )
    backends = [BackendRow(node="web2", host="10.0.0.2", port=20_000)]
    route = RouteRow(
        name="shop.example.org", program="shop", member="app", port=80, backends=backends
    )
    view = replace(view, routes=RoutesResult(routes=[replace(route, expires=WALL + 86_400)]))
    return replace(view, events=[moved], data=DataResult(programs=[volume])), details


def test_the_verdict_comes_before_what_is_wrong_and_what_to_do() -> None:
    shown = text(degraded())
    wanted = ["DEGRADED", "98 % full", "du -xh /var", "web3 has failed", "Hosts"]
    assert [shown.index(each) for each in wanted] == sorted(shown.index(each) for each in wanted)
    assert "\u2713 HEALTHY Everything works." in text(healthy())
    assert "\u2717 NOT QUORATE web1 does not reach musterd on enough other hosts" in text(split())


def test_the_page_says_which_host_is_drained() -> None:
    view = healthy()
    assert view.programs is not None
    hosts = [HostRow(name="web1", copies=0, is_drained=True)]
    drained = replace(view, programs=replace(view.programs, hosts=hosts))
    assert "! is drained: it gets no programs" in text(drained)
    assert "web1           drained" in "".join("".join(line) for line in everything(drained))


def test_text_of_others_is_never_markup() -> None:
    def spoilt(value: object) -> Any:
        """The same, with each text replaced."""
        if isinstance(value, str):
            return HOSTILE if type(value) is str else value
        if isinstance(value, list | tuple):
            return [spoilt(each) for each in value]
        if isinstance(value, msgspec.Struct):
            return replace(value, **spoilt(msgspec.structs.asdict(value)))
        return {k: spoilt(v) for k, v in value.items()} if isinstance(value, dict) else value

    shop, details = spoilt(a_shop())
    pages = [document(spoilt(view)) for view in (healthy(), degraded(), split(), shop)]
    for page in (*pages, program_document(shop, shop.rows[0], details)):
        assert "&lt;script&gt;alert(1)" in page
        assert page.count("<script>") == 1


@pytest.mark.parametrize("part", ["health", "history", "programs", "topology"])
def test_the_page_says_what_is_not_known(part: str) -> None:
    assert "nown" in text(msgspec.structs.replace(healthy(), **{part: None}))


def test_the_page_of_ten_hosts_is_small_and_loads_nothing() -> None:
    page = document(healthy(10))
    assert len(page.encode()) < 60_000
    assert not re.search(r"""(src|style)=|href="[^?]|url\(|https?:""", page)


def test_text_of_others_does_not_turn_the_words_around_it() -> None:
    view = healthy()
    turning = msgspec.structs.replace(view.status, label="bad \u202e gpj.exe")
    page = document(msgspec.structs.replace(view, status=turning))
    assert "bad \ufffd gpj.exe" in page
    assert "\u202e" not in page


def test_a_service_that_is_down_makes_the_page_red_and_leads_the_table() -> None:
    view = degraded()
    down = Problem(what="report: it waits for a host", key="program:report")
    shown = text(replace(view, status=replace(view.status, problems=[down])))
    assert "\u2717 The cluster is DEGRADED Not all programs work: report." in shown
    assert "Host report \u2717 is down service" in shown


def test_the_page_shows_addresses_the_age_of_replicas_and_a_busy_cpu() -> None:
    view = healthy()
    shop = replace(view.programs.programs[0], program=Program(task=Task(address="192.0.2.9/24")))
    hosts = [
        HostDataRow(node="web2", wall=view.wall, is_original=True),
        HostDataRow(node="web3", wall=view.wall - 300),
    ]
    volume = DataRow(
        name="shop", directory="/srv", node="web2", pause_s=0, rules=DataRules(), hosts=hosts
    )
    busy = replace(view.health, hosts=[a_host(1, cpu=0.97)])
    programs = replace(view.programs, programs=[shop])
    data = DataResult(programs=[volume])
    shown = text(replace(view, programs=programs, data=data, health=busy))
    assert "web2 192.0.2.9/24 web3, 5 minutes old" in shown
    assert "CPU ! 97 %" in shown


RUNS = InstanceRow(copy="0", state="running", node="web1")
WAITS = InstanceRow(copy="1", state="waiting")
APP = MemberRow(name="app", state="running")
SICK = replace(RUNS, members=[MemberRow(name="db", state="running", problem="no answer"), APP])
SEEDED = replace(RUNS, members=[MemberRow(name="db", state="done")])
KEYED = Program(task=Task(agent=AgentCode(module="shop", keyed=True)))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"copies": [replace(RUNS, state="starting")]}, "shop is down"),
        ({"copies": [replace(RUNS, note="x", cause=Cause(Code.UNRESPONSIVE))]}, "shop is down"),
        ({"copies": [replace(RUNS, note="x", cause=Cause(Code.UNHEALTHY))]}, "shop is down"),
        ({"rollout": RolloutRow(number=2, state="trial", is_gated=True)}, "shop is down"),
        ({"rollout": RolloutRow(number=2, state="trial")}, "HEALTHY"),
        ({"copies": [SICK], "program": a_stack(1)}, "shop is partly down"),
        ({"copies": [SEEDED], "program": a_stack(1)}, "HEALTHY"),
        ({"copies": [RUNS, WAITS]}, "HEALTHY"),
        ({"copies": [RUNS, WAITS], "program": KEYED}, "shop is partly down"),
        ({"copies": [WAITS], "program": Program(task=Task(once=True))}, "HEALTHY"),
        ({"copies": [WAITS], "program": Program(task=Task(), is_wanted=False)}, "HEALTHY"),
        ({"copies": [WAITS], "program": None}, "HEALTHY"),
    ],
)
def test_the_headline_names_a_service_only_if_users_miss_it(
    fields: dict[str, Any], expected: str
) -> None:
    view = with_rows(replace(a_program("shop", "web1"), **fields))
    assert re.findall("<h1>. (.*?)</h1>", document(view)) == [expected]
    assert ("Everything works" in text(view)) == (expected == "HEALTHY")


def test_a_running_program_is_down_if_its_routes_are() -> None:
    served = RouteRow(name="a.example.org", program="shop", member="", port=80, backends=[])
    expiring = replace(served, problem="its certificate is not renewed")
    down = replace(served, problem="its certificate has expired", is_down=True)
    assert [
        headline(replace(healthy(), routes=RoutesResult(routes=routes)))
        for routes in ([served, expiring], [served, down], [down])
    ] == ["HEALTHY", "shop is partly down", "shop is down"]


def test_many_outages_are_counted() -> None:
    rows = [a_program(f"p{number}", "", "waiting") for number in range(200)]
    assert headline(with_rows(*rows[:3])) == "p0, p1 and p2 are down"
    assert re.search("200 programs are down.* And 192 more", text(with_rows(*rows)))


def test_lost_writes_stand_out_for_a_day_also_after_another_move() -> None:
    view, _ = a_shop()
    back = replace(view.events[0], number=2, data={})
    view = replace(view, events=[back, *view.events])
    assert "shop lost up to 29 seconds of writes" in text(view).partition("The cluster is")[0]
    later = text(replace(view, wall=WALL + 86_400))
    assert ("Writes were lost" in later, "Lost writes: shop moved" in later) == (False, True)


def test_the_columns_of_calls_appear_only_with_calls() -> None:
    assert "Median" not in text(healthy())
    restarted = replace(a_program("a", ""), copies=[replace(RUNS, restarts=1)])
    assert "Calls and restarts Name Restarts a 1" in text(with_rows(restarted))
    assert "Median" in text(with_rows(replace(a_program("a", ""), copies=[replace(RUNS, calls=1)])))


def test_the_page_of_a_program_has_its_members_volume_history_and_output() -> None:
    view, details = a_shop()
    shown = words(program_document(view, view.rows[0], details))
    for expected in (
        "shop is partly down its member app is not up: exit code 3",
        "db \u2713 running postgres:17 0 0.25 64 MiB app ! waiting exit code 3 shop:2 4",
        "web3 a replica, 9 seconds old ! it is full /srv/old",
        "ci on web1 shop:2 \u2713 healthy Version 1",
        "shop.example.org \u2713 served app 80 web2:20000 2026-09-22",
        "web2 app: no config",
    ):
        assert expected in shown
    idle = replace(view.rows[0], copies=[WAITS])
    assert "Member Image db postgres:17" in words(program_document(view, idle, ProgramDetails()))


class CountingSource:
    """It knows only the status and the programs of a view, and no host sends output."""

    def __init__(self, view: PageView) -> None:
        self.replies = {"status": view.status, "programs.list": view.programs}
        self.asked = Counter[str]()

    async def ask(self, method: str, _params: object) -> Any:
        self.asked[method] += 1
        await trio.lowlevel.checkpoint()
        if self.replies.get(method) is None:
            raise Refused("not-quorate", "there is no leader")
        return self.replies[method]

    async def events(self, **_since: float) -> list[Any]:
        return []

    async def output(self, _name: str) -> Any:
        await trio.sleep_forever()


async def test_many_browsers_and_unknown_names_cost_no_further_requests(
    autojump_clock: trio.testing.MockClock,
) -> None:
    source, cache = CountingSource(healthy()), PageCache(TrioClock())
    async with trio.open_nursery() as nursery:
        for query in ("", "program=shop") * 20:
            nursery.start_soon(cache.get, source, query)
    for query in ("program=nothing", "program=%ff%00", "program=shop/db&&="):
        assert (await cache.get(source, query)).status == 404
    assert b"a host does not answer" in (await cache.get(source, "program=shop")).body
    assert source.asked.pop("health.sites") == 2, "once more for the program's own routes"
    assert set(source.asked.values()) == {1}
    autojump_clock.jump(CACHE_TTL_S)
    del source.replies["programs.list"]
    assert (await cache.get(source, "program=shop")).status == 503


async def test_a_flood_of_events_does_not_push_a_failover_off_the_page() -> None:
    drafts = [Draft("program.moved", "shop moved"), *[Draft("program.failed", "it failed")] * 2_000]
    stored = [draft.numbered(number, WALL) for number, draft in enumerate(drafts, start=1)]
    page = LivePage(SimpleNamespace(clock=TrioClock(), events=lambda: reversed(stored)), {})
    assert (await page.events(losses_since=WALL))[-1].words == "shop moved"
    assert (await page.events(losses_since=WALL + 1))[-1].words == "it failed"
