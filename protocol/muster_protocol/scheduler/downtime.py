"""Makes a service that is down an error, so that no status is HEALTHY after 30 s of an outage.

A service is down if none of its instances serves, if a shard of its keys has no instance, or if one
of its routes has no backend. A slow deployment counts, too, but not the installation of a first
version. A database is down while it takes no commits.

The leader reads its programs every 10 s, and every second while one is down. So it notices an
outage within 10 s, and reports it `GRACE_S` later. A failed health check or probe gets less grace,
because the outage may have begun up to 15 s before it. After a failover, it counts from the silence
of the lost host, which may be back and healthy long before the program serves again. A crash on
the next host replaces the record of that loss, so a silent host also makes it read every second.

An outage that the last leader has reported gets no second grace. While there is one, the other
nodes check every second whether they lead now, so that the error does not end between two leaders.
A crash loop has no known start, so a new leader gives it only `RETURN_GRACE_S`. To be in time for
that, the other nodes also check every second for a while after a new warning about a program.

The alert policy gets the problem with its earlier severity (`Problem.alert_severity`), so that the
reboot of a service's only host raises no alert.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from muster_protocol.health.problems import Problem
from muster_protocol.limits import EXPIRY_TIMEOUT_S
from muster_protocol.programs import ingress
from muster_protocol.programs.conditions import (
    Condition,
    Down,
    Starting,
    is_partial,
    outage_words,
    serves,
)
from muster_protocol.programs.exchange import RENEW_INTERVAL_S, Phase
from muster_protocol.programs.reasons import LOADS, Code, code_of
from muster_protocol.scheduler.databases import NO_COMMITS
from muster_protocol.scheduler.lease_status import overdue_leases, programs_under
from muster_protocol.scheduler.overview import InstanceView, Overview, program_conditions, unfenced
from muster_protocol.scheduler.progress_notes import reworded
from muster_protocol.types import Severity

GRACE_S: Final = 15.0
"""Ordinary moves, restarts and deployments take less."""

PROBED_GRACE_S: Final = 3.0
"""A health check may take 15 s to fail, and the leader 10 s to see that."""

BLOCKED_GRACE_S: Final = 10.0
"""The worker reports an agent that has been blocked for 5 s."""

RETURN_GRACE_S: Final = 2.0
"""When the quorum returns, the workers whose programs have gone on report them by then."""

STALE_REPORTS_S: Final = 10.0
"""A primary that has stepped down without a quorum can store that only when the quorum returns."""

SILENT_AFTER_S: Final = 2 * RENEW_INTERVAL_S
"""A host with programs has missed a renewal by then."""

URGENT_S: Final = 600.0
"""After so long, the end of an outage may show up to 10 s late, which saves the leader's time."""

_GRACES_S: Final = {Code.BLOCKED: BLOCKED_GRACE_S, Code.UNHEALTHY: PROBED_GRACE_S}
_INSTALLING: Final = (*LOADS, Code.PULLING, Code.CONVERTING)
_ABOUT_PROGRAMS: Final = ("program", "data", "route")


class _Outage(NamedTuple):
    """`part`: a shard or a route; "" for the whole program."""

    program: str
    part: str
    condition: Condition
    grace_s: float = GRACE_S


class Downtime:
    """Remembers since when the leader has seen each outage."""

    def __init__(self, *, was_blind: bool = False, reported: Collection[str] = ()) -> None:
        """`was_blind`: this node has had no quorum until now, so the outages that it finds first
        may have lasted all that time. `reported`: the `programs_with_errors` of the last leader."""
        self._reported = reported
        self._since: dict[tuple[str, str], float] = {}
        self._graces_s: dict[tuple[str, str], float] = {}
        """The shortest one of each outage so far, so that a restart does not withdraw its error."""
        self._was_blind = was_blind
        self._is_new = True
        self._databases: dict[str, float] = {}
        """Since when each one is down, by the key of its problem."""
        self._stale_until = -math.inf
        self._failover_until = -math.inf
        """A host has been silent, so its programs may move until then."""

    def is_urgent(self, now: float) -> bool:
        """Whether the programs should be read every second."""
        if self._was_blind or self._reported or now < max(self._stale_until, self._failover_until):
            return True
        starts = *self._since.values(), *self._databases.values()
        return any(now - since < URGENT_S for since in starts)

    def escalated(
        self, problems: Sequence[Problem], overview: Overview, *, now: float, wall: float
    ) -> list[Problem]:
        """These problems of programs, with an error about each service that is down."""
        outages = [] if overview.is_held else list(_outages(overview, wall))
        unseen = self._unseen(overview, wall)
        if self._was_blind:
            self._stale_until = now + STALE_REPORTS_S
        self._was_blind = self._is_new = False
        if _has_silent_host(overview):
            self._failover_until = now + EXPIRY_TIMEOUT_S
        lost = dict(_just_lost(overview, wall)) if outages else {}

        def began(outage: _Outage) -> float:
            if outage.program in self._reported:
                return now - GRACE_S
            unseen_s = GRACE_S - RETURN_GRACE_S if outage.program in unseen else 0.0
            declared_s = wall - overview.programs[outage.program].declared_wall
            lost_s = lost.get(outage[:2], lost.get((outage.program, ""), 0.0))
            return now - max(outage.condition.for_s, min(unseen_s, declared_s), lost_s)

        self._since = {each[:2]: self._since.get(each[:2], began(each)) for each in outages}
        self._graces_s = {
            x[:2]: min(x.grace_s, self._graces_s.get(x[:2], GRACE_S)) for x in outages
        }
        by_key = {(each.key, each.node): each for each in self._with_databases(problems, now)}
        self._reported = ()
        explained = set(_explained(problems, overview))
        for name, part, condition, _ in outages:
            down_s = now - self._since[name, part]
            if down_s < self._graces_s[name, part] or name in explained:
                continue
            explained.add(name)
            key = f"program:{name}"
            text, next_step = _sentence(name, condition), f"muster explain {name}"
            mild = Problem(key, "", Severity.INFO, text, next_step, wall - down_s)
            by_key[key, ""] = _as_error(by_key.get((key, ""), mild))
        return list(by_key.values())

    def _unseen(self, overview: Overview, wall: float) -> Collection[str]:
        """The programs whose outages may have lasted long before this node could see them."""
        if self._was_blind:
            return overview.programs
        instances = overview.instances if self._is_new else ()
        return {each.name for each in instances if _has_just_failed(each, wall)}

    def _with_databases(self, problems: Sequence[Problem], now: float) -> list[Problem]:
        """These problems, with an error for each database that is down."""

        def began(key: str) -> float:
            is_old = now < self._stale_until or key.partition(":")[2] in self._reported
            return now - GRACE_S if is_old else now

        keys = (each.key for each in problems if each.key.partition(":")[0] == NO_COMMITS)
        self._databases = {key: self._databases.get(key, began(key)) for key in keys}
        overdue = {key for key, since in self._databases.items() if since <= now - GRACE_S}
        return [_as_error(each) if each.key in overdue else each for each in problems]


def programs_with_errors(problems: Iterable[Problem]) -> frozenset[str]:
    """The programs and databases that these problems report as down, or as otherwise broken."""
    keys = (each.key.partition(":") for each in problems if each.severity is Severity.ERROR)
    return frozenset(name for kind, _, name in keys if kind in (*_ABOUT_PROGRAMS, NO_COMMITS))


def programs_with_warnings(problems: Iterable[Problem]) -> frozenset[str]:
    """The programs with a warning, such as about their failures."""
    keys = (each.key.partition(":") for each in problems if each.severity is Severity.WARNING)
    return frozenset(name for kind, _, name in keys if kind == "program")


def _as_error(problem: Problem) -> Problem:
    return replace(problem, severity=Severity.ERROR, alert_severity=problem.severity)


def _explained(problems: Sequence[Problem], overview: Overview) -> Iterator[str]:
    """The programs about which there is an error already."""
    for lease in overdue_leases(overview):
        if lease.is_alive:  # they run, but a new leader has no report of them
            yield from programs_under(overview, lease)
    for problem in problems:
        kind, _, name = problem.key.partition(":")
        if problem.severity is not Severity.ERROR:
            continue
        if kind in _ABOUT_PROGRAMS:
            yield name
        elif kind == "ingress":
            yield from (ingress.NAME, ingress.FRONT, ingress.ADDRESS)
        elif kind == "fence":
            yield from (each.name for waiting in unfenced(overview).values() for each in waiting)


def _outages(overview: Overview, wall: float) -> Iterator[_Outage]:
    instances = collections.defaultdict(list)
    for instance in overview.instances:
        instances[instance.name].append(instance)
    services = {
        name: condition
        for name, condition in program_conditions(overview, wall).items()
        if not is_being_installed(overview, name)
    }
    for name, whole in services.items():
        program = overview.programs[name]
        parts = {"": whole}
        if program.keyed:  # a rollout takes its shards down in turn, each for a moment
            parts = {each.slot: each.condition(program, wall) for each in instances[name]}
        for slot, part in parts.items():
            if not serves(part):
                grace_s = _GRACES_S.get(code_of(part.reason), GRACE_S) if part.is_up else GRACE_S
                yield _Outage(name, slot, replace(whole, for_s=part.for_s), grace_s)
    for view in overview.routes:
        if view.program not in services or view.redirect:
            continue
        name = view.route.prefix
        report = overview.ingress.names.get(name)
        if not view.nodes:
            yield _Outage(view.program, name, Down(f"{name} has no backend"))
        elif report is not None and report.unreachable:
            yield _Outage(view.program, name, Down(report.unreachable), PROBED_GRACE_S)


def _has_just_failed(instance: InstanceView, wall: float) -> bool:
    """The count alone does not say that: it stays until the next run has ended."""
    ended = instance.allocation.ended
    is_stopping = instance.state is not None and instance.state.phase is Phase.STOPPING
    if ended is None or ended.was_interrupted or is_stopping:
        return False
    return bool(instance.allocation.failures) and wall - ended.wall <= 2 * GRACE_S


def _has_silent_host(overview: Overview) -> bool:
    """Hosts without programs renew less often, and do not count."""
    silent = {x.session for x in overview.leases if SILENT_AFTER_S <= x.unanswered_s < URGENT_S}
    return any(each.allocation.session in silent for each in overview.instances)


def _just_lost(overview: Overview, wall: float) -> Iterator[tuple[tuple[str, str], float]]:
    """The programs and shards that have just lost a host, and how long that has been silent."""
    silent = {x.session: x.unanswered_s for x in overdue_leases(overview) if not x.is_alive}
    for instance in overview.instances:
        program = overview.programs.get(instance.name)
        if program is None or (instance.state and instance.state.phase is Phase.STOPPING):
            continue  # it may have served since
        part = instance.name, instance.slot if program.keyed else ""
        ended = instance.allocation.ended
        is_lost = ended is not None and code_of(ended.reason) is Code.HOST_LOST
        if instance.allocation.session in silent:  # its failover takes longer, or is paused
            yield part, silent[instance.allocation.session]
        elif ended and is_lost and 0 <= wall - ended.wall <= GRACE_S:
            yield part, wall - ended.wall + EXPIRY_TIMEOUT_S


def is_being_installed(overview: Overview, name: str) -> bool:
    """A first version may pull, build and load for minutes. Nobody has relied on it yet."""
    rollout = overview.rollouts.get(name)
    is_first = rollout is not None and rollout.state == "trial" and not rollout.good
    steps = (
        each.state.problem_reason if each.epoch and each.state else each.reason
        for each in overview.instances
        if each.name == name and not each.allocation.ended
    )
    return is_first and any(code_of(step) in _INSTALLING for step in steps)


def _sentence(name: str, condition: Condition) -> str:
    reason = (
        "it is still starting" if isinstance(condition, Starting) else reworded(condition.reason)
    )
    words = outage_words(is_partial=is_partial(condition))
    return f"{name} {words}: {reason or 'it waits for a host'}"
