"""`muster failover`, and what the other commands say about a session that does not renew."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from muster.scheduler.handlers.program_rows import ProgramRows
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.failover import FailoverResult, HostLeaseRow, PauseRow
from muster_protocol.errors import Refused
from muster_protocol.programs.records import FENCES, PAUSE, Pause, Program, StoredRecord, Task
from muster_protocol.programs.terms import KeeperAddress, LeaseReport, Terms
from muster_protocol.scheduler.downtime import Downtime
from muster_protocol.scheduler.lease_status import (
    lease_problems,
    why_unconfirmed,
    without_stale_reports,
)
from muster_protocol.scheduler.overview import LeaseView, Overview
from muster_protocol.store.listing import items
from muster_protocol.store.versions import MemberVersion
from muster_protocol.types import NodeId
from testkit.commandline import Outcome, muster
from testkit.fake_daemon import FakeDaemon
from testkit.program_cluster import ProgramsDaemon

NODE = NodeId("a" * 32)
KEPT = Terms(1, (KeeperAddress(NODE),))
PAUSED = replace(KEPT, timeout_s=2_260.0, pause=7)
SLOW = replace(KEPT, timeout_s=90.0)
STORED_PAUSE = StoredRecord(revision=7, record=Pause(until=1_800.0, duration_s=1_800.0))


class Site(ProgramsDaemon):
    """`web` runs on h1, whose daemon is silent. The leader sees its lease with these fields."""

    def __init__(self, **lease: Any) -> None:
        super().__init__()
        self._lease = {"terms": PAUSED, "unanswered_s": 40.0, "is_alive": False, **lease}
        self.node.others = list

    async def begin(self) -> Site:
        program = Program(task=Task(command=("serve",)), prefer=("h1",))
        await self.ask("programs.put", name="web", program=program)
        self.run(5.0)
        return self

    async def overview(self, *args: Any, **more: Any) -> Overview:
        overview = await super().overview(*args, **more)
        (lease,) = (each for each in overview.leases if each.node == self.cluster.hosts[1].node)
        return replace(overview, leases=(replace(lease, **self._lease),))


async def test_a_pause_is_audited_and_ends_by_itself_or_by_a_resume() -> None:
    daemon = ProgramsDaemon()
    await daemon.ask("failover.pause", for_s=3.0)
    daemon.run(1.0)
    assert (await daemon.ask("failover")).pause.left_s == pytest.approx(2.0)
    daemon.run(4.0)
    assert (await daemon.ask("failover.resume")).message == "failover was not paused"
    await daemon.ask("failover.pause", for_s=600.0)
    await daemon.ask("failover.resume")
    assert not list(items(daemon.cluster.registry.read, PAUSE))
    assert daemon.audited == ["failover pause", "failover resume"] * 2


async def test_a_pause_is_refused_beside_an_older_release() -> None:
    daemon = ProgramsDaemon()
    daemon.node.cluster_version = lambda: 6
    daemon.node.store().configuration = None
    daemon.node.speakers = lambda _: [MemberVersion("h1", 6)]
    with pytest.raises(Refused, match="needs cluster version 7"):
        await daemon.ask("failover.pause", for_s=60.0)


@pytest.mark.parametrize(
    ("is_paused", "lease", "ending"),
    [
        (True, {"report": LeaseReport(PAUSED, pause=7)}, ""),
        (True, {"report": LeaseReport(PAUSED)}, "has not replied yet"),
        (True, {"report": LeaseReport(PAUSED, pause=6)}, "has not replied yet"),
        (True, {"is_old_worker": True}, "knows no pause"),
        (True, {"unanswered_s": 20.0, "is_alive": True}, "musterd does not answer"),
        (False, {"unanswered_s": 20.0}, "for 20 s"),
        (False, {"terms": KEPT, "report": LeaseReport(PAUSED)}, "has not replied yet"),
        (False, {"terms": Terms(), "is_old_worker": True}, ""),
    ],
)
def test_a_host_confirms_only_what_it_obeys(is_paused: bool, lease: Any, ending: str) -> None:
    overview = Overview(is_leader=True, pause=STORED_PAUSE if is_paused else None)
    reason = why_unconfirmed(overview, replace(LeaseView(NODE, "s", PAUSED), **lease))
    assert reason.endswith(ending) if ending else not reason


@pytest.mark.parametrize(("is_alive", "rows"), [(False, [("h1", ["web"])]), (True, [])])
async def test_the_fences_list_a_silent_host_that_holds_programs(is_alive, rows) -> None:
    site = await Site(is_alive=is_alive).begin()
    assert [(row.node, row.programs) for row in (await site.ask("hosts.fences")).fences] == rows


async def test_a_confirmation_names_the_open_session() -> None:
    site = await Site().begin()
    (lease,) = (await site.overview(deadline=0.0)).leases
    assert (await site.ask("hosts.confirm", node="h1")).message == "web may start elsewhere"
    (fence,) = items(site.cluster.registry.read, FENCES)
    assert lease.session.encode() in fence.value


@pytest.mark.parametrize(
    ("lease", "reason"),
    [
        ({"is_alive": True}, "a keeper has just heard its worker"),
        ({"is_alive": None, "unanswered_s": 3.0}, "renewed its lease 3 s ago"),
        ({}, "its musterd answers"),
    ],
)
async def test_a_host_with_a_sign_of_life_is_not_confirmed(lease: Any, reason: str) -> None:
    site = await Site(**lease).begin()
    if not lease:
        site.node.others = site.members
    with pytest.raises(Refused, match=reason):
        await site.ask("hosts.confirm", node="h1")
    assert not list(items(site.cluster.registry.read, FENCES))


@pytest.mark.parametrize(
    ("terms", "reason"),
    [(PAUSED, "failover is paused"), (SLOW, "its failover time is"), (KEPT, "have not proved")],
)
async def test_the_program_of_a_silent_host_is_down_in_each_view(terms: Terms, reason: str) -> None:
    site = await Site(terms=terms).begin()
    (instance,) = (await site.ask("programs.list")).programs[0].copies
    assert (instance.state, instance.judged.kind) == ("waiting", "down")
    overview = without_stale_reports(await site.overview(deadline=0.0))
    (host,) = lease_problems(overview, site.node.names(), (), wall=100.0)
    assert host.next.endswith("muster fence --confirmed h1")
    downtime = Downtime()
    downtime.escalated([], overview, now=0.0, wall=100.0)
    (program,) = downtime.escalated([], overview, now=20.0, wall=120.0)
    assert all(reason in text for text in (instance.note, host.text, program.text))


async def test_a_new_leader_does_not_call_a_program_down_whose_worker_is_heard() -> None:
    site = await Site(is_alive=True).begin()
    overview = await site.overview(deadline=0.0)
    overview = replace(overview, instances=(replace(overview.instances[0], state=None),))
    (host,) = lease_problems(overview, site.node.names(), (), wall=100.0)
    assert host.text.startswith("h1 still holds web, but its musterd")
    assert ProgramRows(site.node, overview).program("web").state == "running"
    downtime = Downtime()
    for now in (0.0, 20.0):
        assert downtime.escalated([host], overview, now=now, wall=100.0 + now) == [host]


class ReinstalledSite(Site):
    """h1 has come back with an empty disk, as another node."""

    async def overview(self, *args: Any, **more: Any) -> Overview:
        overview = await super().overview(*args, **more)
        return replace(overview, leases=(LeaseView(NODE, "new", PAUSED), *overview.leases))


async def test_a_confirmation_means_the_former_node_of_a_reinstalled_host() -> None:
    site = await ReinstalledSite().begin()
    names = {**site.node.names(), NODE: "h1"}
    site.node.names = lambda: names
    assert (await site.ask("hosts.confirm", node="h1")).message == "web may start elsewhere"


def listed(**host: Any) -> FailoverResult:
    row = HostLeaseRow(
        name="n2", contact="renewing", keepers=["n1"], unreached=[], timeout_s=90.0, is_paused=True
    )
    pause = PauseRow(until=1e9, left_s=60.0, by="user 0")
    return FailoverResult(pause=pause, hosts=[replace(row, **host)])


def pause(daemon: FakeDaemon, *options: str) -> Outcome:
    daemon.answers("failover.pause", DoneResult(message=""))
    return muster("failover", "pause", *options, environ={"MUSTER_SOCKET": str(daemon.path)})


@pytest.mark.parametrize(
    ("replies", "code", "polls"),
    [
        ([listed(unconfirmed="it is late"), listed()], 0, 2),
        ([listed(unconfirmed="it is late")], 7, 3),
        ([listed(unconfirmed="it is late", is_old_worker=True)], 7, 1),
        ([replace(listed(), pause=None)], 8, 1),
    ],
)
def test_pause_waits_for_the_hosts_and_names_those_that_are_missing(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch, replies: Any, code: int, polls: int
) -> None:
    waiting = "muster.scheduler.commands.waiting"
    monkeypatch.setattr(f"{waiting}.sleep", lambda _: None)
    monkeypatch.setattr(f"{waiting}.now", lambda: 10.0 * len(daemon.params("failover")))
    daemon.answers("failover", *replies)
    outcome = pause(daemon, "--for", "30m")
    assert (outcome.code, len(daemon.params("failover"))) == (code, polls)
    assert ("n2 has not confirmed: it is late" in outcome.stderr) == (code == 7)
    assert daemon.params("failover.pause")[0].for_s == 1_800.0


@pytest.mark.parametrize("options", [("--for", "25h"), ("--for", "0"), ("--for", "nan")])
def test_a_pause_needs_a_bounded_time(daemon: FakeDaemon, options: tuple[str, ...]) -> None:
    assert (pause(daemon, *options).code, daemon.params("failover.pause")) == (2, [])


@pytest.mark.parametrize("options", [("9s",), ("2h",), ("",), ("90s", "--demo")])
def test_dev_refuses_an_unusable_failover_time(options: tuple[str, ...]) -> None:
    outcome = muster("dev", "--failover", *options)
    assert (outcome.code, "failover" in outcome.stderr) == (2, True)
