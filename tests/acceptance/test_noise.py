"""Simulate a month of ordinary operation, and check that only real faults cause alerts.

Four hosts have nightly backups, weekly reports, hourly jobs, log rotation, package upgrades,
reboots, a rolling upgrade of muster, a slow day, and a laptop that is off at night. Nobody should
hear of these. Operators must hear of five real faults among them.

The product's own code decides: the evaluator of vital signs, the problems of members and
programs, and the policy of messages. Time is virtual, and each host is read once a minute.
"""

import random
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from muster.health.monitor.cluster_problems import cluster_problems
from muster_protocol.base.wire.membership import MemberState, NodeMeta
from muster_protocol.effects import DeadlineReached
from muster_protocol.health.alert_policy import AlertPolicy, AlertSettings, Happened, Send, Sent
from muster_protocol.health.cluster_health import ClusterHealth, Problems, changes
from muster_protocol.health.problem_list import merged
from muster_protocol.health.problems import Message, moved
from muster_protocol.membership.member import MemberView
from muster_protocol.programs.reasons import Code
from muster_protocol.programs.records import Allocation, InstanceEnd, Program, Task
from muster_protocol.programs.schedule import run_due
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.kinds import kind_of
from muster_protocol.scheduler.overview import InstanceView, Overview
from muster_protocol.scheduler.problems import problems_of_programs
from muster_protocol.store.quorum import Standing
from muster_protocol.types import Address, NodeId
from testkit.fake_node import FakeNode

MINUTE = 60.0
HOUR = 3_600.0
DAY = 86_400.0
BEGIN: Final = datetime(2026, 11, 2, tzinfo=UTC).timestamp()
"""A Monday."""
DAYS: Final = range(28)
IDS: Final = {name: NodeId(name * 8) for name in ("db", "web", "nas", "laptop")}
VOTERS: Final = ("db", "web", "nas")
ALIVE = MemberState.ALIVE
STOPPED = MemberState.STOPPED
FAILED = MemberState.FAILED


class When(NamedTuple):
    """On these days, from this hour on, for so many hours."""

    days: Sequence[int]
    hour: float
    hours: float

    def progress(self, at: float) -> float | None:
        """How much of it is over, from 0 to 1; None if it does not go on."""
        began = (at / HOUR - day * 24 - self.hour for day in self.days)
        return next((hours / self.hours for hours in began if 0 <= hours < self.hours), None)


BUSY: Final = {"cpu": 0.7, "load": 2.0, "pressure.cpu": 0.6, "memory": 0.15}
BACKUP: Final = {"pressure.io": 0.5, "sync": 0.1, "cpu": 0.3}
SLOW: Final = {**BUSY, "sync": 0.12, "pressure.io": 0.4, "daemon.late": 0.05}

WORK: Final = (
    ("nas", When(DAYS, 2.0, 2.0), {**BACKUP, "disk:/srv": 0.32}),  # it copies and deletes a dump
    ("db", When(DAYS, 2.0, 0.7), {**BACKUP, "disk:/": 0.3}),
    ("db", When(DAYS[::7], 6.0, 2.0), {**BUSY, "pressure.cpu": 0.85, "memory": 0.2}),  # a report
    *(("web", When(DAYS, hour, 1 / 6), BUSY) for hour in range(24)),
    *((host, When(DAYS[2::7], 4.0, 0.2), {**BACKUP, "disk:/": 0.04}) for host in IDS),  # packages
    *((host, When([17], 8.0, 10.0), SLOW) for host in ("db", "nas")),
    ("db", When([20], 0.0, 80.0), {"leak": 0.62}),
    ("nas", When([12], 12.0, 26.0), {"sync": 0.8, "pressure.io": 0.75}),  # its disk dies
)
"""By how much the vital signs of a host rise: disks and leaks steadily, all else at once."""

AWAY: Final = (
    *(("laptop", When([day], 19.0, 13.0), STOPPED) for day in DAYS if day % 7 < 4),
    ("laptop", When(DAYS[4::7], 19.0, 61.0), STOPPED),
    *(
        (host, When([8, 22], 4 + allocation / 6, 0.06), STOPPED)
        for allocation, host in enumerate(VOTERS)
    ),
    *(
        (host, When([15], 10 + allocation / 20, 0.02), STOPPED)
        for allocation, host in enumerate(VOTERS)
    ),
    ("web", When([18], 22.2, 10.5), FAILED),
)
"""Nights and weekends, reboots for new kernels, a rolling upgrade, and the host that dies."""

JOB: Final = Task(command=("work",), once=True)
CRONS: Final = {
    "backup": ("0 2 * * *", 1.8),
    "report": ("0 6 * * 1", 1.9),
    "import": ("0 * * * *", 0.15),
}
"""The schedule of each job, and how many hours it takes."""

PROGRAMS: Final = {"shop": Program(task=Task(command=("serve",)))} | {
    name: Program(task=JOB, cron=cron, zone="UTC", declared_wall=BEGIN)
    for name, (cron, _) in CRONS.items()
}
FAILING_NIGHTS: Final = (9, 10)

FAULTS: Final = {
    "a backup fails in two nights": (9.0, 11.2, ("backup",)),
    "a disk dies": (12.5, 13.7, ("disk of nas", "nas waits for a disk")),
    "a certificate is not renewed": (16.0, 26.5, ("certificate",)),
    "a host dies": (18.9, 19.5, ("web has failed", "web is back", "shop moved")),
    "a program leaks memory": (20.0, 23.5, ("memory",)),
}
"""The day on which somebody should hear of it, the day on which it is over, and words of which one
stands in each message."""


class Month:
    """The cluster, as its leader `db` sees it."""

    def __init__(self) -> None:
        self.at = 0.0
        self.rng = random.Random(1)
        self.health = {name: ClusterHealth(node, name) for name, node in IDS.items()}
        self.states = dict.fromkeys(IDS, (ALIVE, 0.0))
        self.allocations = dict.fromkeys(PROGRAMS, Allocation())
        self.policy = AlertPolicy("office", {}, now=BEGIN)
        self.published: Problems = {}
        self.moves: list[Happened] = []
        self.node = self._node()

    def _node(self) -> Any:
        """As much of the leader as the problems of members use."""
        voters = [IDS[name] for name in VOTERS]
        held = SimpleNamespace(voters=voters, size=3, is_voter=lambda node: node in voters)
        consistency = SimpleNamespace(
            configuration=held,
            applied=None,
            voter=None,
            evidence=lambda: SimpleNamespace(voters=voters, reachable=self.present()),
        )
        refusals = SimpleNamespace(latest=lambda *_, **__: None)
        return FakeNode(
            name="db",
            members=self.members,
            names=lambda: {node: name for name, node in IDS.items()},
            clock=SimpleNamespace(now=lambda: self.at, wall=self.wall),
            verdict=lambda: SimpleNamespace(standing=Standing.QUORATE),
            channel=SimpleNamespace(refusals=refusals),
            store=lambda: consistency,
        )

    def wall(self) -> float:
        return BEGIN + self.at

    def present(self) -> list[NodeId]:
        return [IDS[name] for name, (state, _) in self.states.items() if state is ALIVE]

    def members(self) -> list[MemberView]:
        return [
            MemberView(IDS[name], name, Address(f"192.0.2.{number}", 7411), 0, state, since, since,
                       NodeMeta(), ())
            for number, (name, (state, since)) in enumerate(self.states.items())
        ]  # fmt: skip

    def run(self) -> Iterator[tuple[float, Message]]:
        """Let the month pass. Yields each message with its time."""
        leader = self.health["db"]
        while self.at < len(DAYS) * DAY:
            self.at += MINUTE
            for host, health in self.health.items():
                away = (
                    how
                    for who, when, how in AWAY
                    if who == host and when.progress(self.at) is not None
                )
                state = next(away, ALIVE)
                if state is not self.states[host][0]:
                    self.states[host] = state, self.at
                if state is ALIVE:
                    report = health.add_reading(self.signs(host), (), now=self.at, wall=self.wall())
                    leader.add_report(report, now=self.at)
            leader.forget_absent(IDS.values(), self.present(), now=self.at)
            yield from self.tell()

    def signs(self, host: str) -> Mapping[str, float]:
        """The vital signs of a host at this minute."""
        noise = self.rng.random()
        day = self.at / DAY
        signs = {
            "cpu": 0.05 + 0.05 * noise, "load": 0.1 + 0.1 * noise, "memory": 0.33 + 0.01 * noise,
            "pressure.cpu": 0.02 * noise, "pressure.memory": 0.0, "pressure.io": 0.03 * noise,
            "disk:/": 0.45 + 0.01 * (day % 7), "disk:/srv": 0.5 + 0.002 * day, "inodes:/": 0.1,
            "network.lost": 0.002 * noise, "clock": 0.002 * noise, "units.failed": 0.0,
            "daemon.late": 0.001, "sync": 0.003 + 0.002 * noise, "leak": 0.0,
        }  # fmt: skip
        if host == "web":
            signs["certificate:/etc/web.pem"] = (26 if day < 26.4 else 116) * DAY - self.at
        for who, when, more in WORK:
            if who == host and (progress := when.progress(self.at)) is not None:
                for sign, by in more.items():
                    signs[sign] += by * progress if sign.startswith(("disk", "leak")) else by
        signs["memory"] = min(0.99, signs["memory"] + signs.pop("leak"))
        return signs

    def overview(self) -> Overview:
        """The programs, as the leader places them."""
        wall = self.wall()
        instances = []
        for name, program in PROGRAMS.items():
            allocation = self.allocations[name]
            hours = CRONS.get(name, ("", 0.0))[1]
            state, since = self.states.get(allocation.node, (ALIVE, 0.0))
            # The worker goes on while musterd restarts.
            is_lost = state is FAILED or (state is STOPPED and self.at > since + MINUTE)
            if allocation.session and (
                is_lost or (hours and wall - allocation.due_wall >= hours * HOUR)
            ):
                code = int(name == "backup" and int(self.at / DAY) in FAILING_NIGHTS)
                ended = InstanceEnd(node="", epoch=1, wall=wall, code=code, was_interrupted=is_lost)
                if state is FAILED and not hours:
                    why = {"why": say(Code.HOST_LOST).text, "away_s": 12.0, "wall": wall}
                    self.moves.append(
                        Happened(moved(name, previous=allocation.node, node="nas", **why))
                    )
                allocation = kind_of(program).freed(allocation, ended, lived_s=HOUR)
            if not allocation.session and (not hours or run_due(program, allocation, wall)):
                host = next(each for each in ("web", "nas") if self.states[each][0] is ALIVE)
                allocation = kind_of(program).assigned(allocation, "session", NodeId(host), wall)
            self.allocations[name] = allocation
            instances.append(InstanceView(name, "0", int(bool(allocation.session)), allocation))
        return Overview(True, programs=PROGRAMS, instances=tuple(instances))

    def tell(self) -> Iterator[tuple[float, Message]]:
        """Let the leader alert the operators to what is new."""
        programs = problems_of_programs(self.overview(), wall=self.wall())
        seen = (*cluster_problems(self.node, None), *programs)
        problems = merged(seen, self.health["db"].problems().values(), before=self.published)
        before = self.published
        self.published = {(one.key, one.node): one for one in problems}
        changed = changes(before, self.published)
        events = [AlertSettings(("email",)), *changed, *self.moves, DeadlineReached()]
        self.moves.clear()
        for event in events:
            for effect in self.policy.handle(event, now=self.wall()):
                if isinstance(effect, Send):
                    yield self.at, effect.message
                    events.append(Sent(effect.channel))


def objections(messages: Iterable[tuple[float, Message]]) -> Iterator[str]:
    """The lines that nobody needed, and the faults of which nobody has heard."""
    heard = set[str]()
    for at, message in messages:
        for line in message.text.splitlines():
            causes = {
                fault
                for fault, (begins, ends, words) in FAULTS.items()
                if begins <= at / DAY <= ends and any(word in line for word in words)
            }
            if not line.startswith(" "):
                heard |= causes
                if not causes:
                    yield f"nobody needed this on day {at / DAY:.2f}: {line}"
    yield from (f"no message says that {fault}" for fault in FAULTS if fault not in heard)


def test_each_real_fault_causes_an_alert_and_nothing_else_does() -> None:
    assert not list(objections(Month().run()))
