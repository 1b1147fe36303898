"""Collects the health of all members on one node.

Each member evaluates its own host, and sends its newest reading with all present problems to the
others (`HealthReport`). So the next report replaces a lost one, every node can answer for the
cluster, and any of them can lead next. The problems of a member end when it is gone, or
unresponsive for `REPORT_TIMEOUT_S`.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec

from muster_protocol.health.alert_policy import ProblemBegan, ProblemEnded
from muster_protocol.health.database_figures import DatabaseFigures, RecentFigures
from muster_protocol.health.day import FINE_STEP_S, HOUR_S, STEP_S, Day
from muster_protocol.health.evaluation import HostEvaluator
from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import ERROR, WARNING, Limits
from muster_protocol.health.signs import VITAL_SIGNS, Reading
from muster_protocol.health.traffic import ClusterTraffic, OwnTraffic, Totals
from muster_protocol.types import NodeId

REPORT_TIMEOUT_S = 60.0
"""A member counts as unresponsive after this time, in which six of its reports should have come."""

PLOTTED_MAX = 32
"""Hosts whose readings of a day are retained. With 30 vital signs each, they take 6.6 MiB. Of
further hosts, this node keeps only the newest reading."""

SIGNS_MAX = 64
"""Vital signs in one report. A usual host has 20 to 30; one with a hundred disks leaves some
out."""

PROBLEMS_MAX = 64
"""Problems in one report, the most severe first. With their texts, it is smaller than a signal may
be."""

PRIMARIES_MAX = 16
"""Databases in one report, for the same reason."""

IDENTITY: Final = "identity"
"""The key of the problem that another node has the same id."""

Problems = Mapping[tuple[str, str], Problem]
"""Problems by key and node."""


class HealthReport(msgspec.Struct, frozen=True):
    """The health of one member, which it sends to all others. `node`: its id."""

    node: NodeId
    signs: dict[str, float]
    problems: tuple[Problem, ...] = msgspec.field(default=(), name="alarms")
    limits: dict[str, float] = {}
    """The thresholds that its administrator has set."""
    traffic: dict[str, Totals] = {}
    """The new requests of each route. A report that is sent again has none."""
    primaries: dict[str, DatabaseFigures] = {}
    """The figures of the databases whose primary it has."""


class MemberHealth:
    """The newest report of a member. `day`: its readings of a day; None beyond `PLOTTED_MAX`."""

    def __init__(self, day: Day | None) -> None:
        self.signs: Reading = {}
        self.read_at = 0.0
        self.problems: tuple[Problem, ...] = ()
        self.duplicate_id: tuple[Problem, ...] = ()
        """The problem that another node has the same id, and when a report last said so."""
        self.duplicate_id_at = -math.inf
        self.limits: Limits = {}
        self.day = day


class ClusterHealth:
    """The health of all members, as one node knows it. All times are those of this node."""

    def __init__(self, me: NodeId, name: str) -> None:
        self.hosts: dict[NodeId, MemberHealth] = {}
        self._me = me
        self.evaluator = HostEvaluator(name)
        self.own_traffic = OwnTraffic()
        self.traffic = ClusterTraffic()
        self.own_databases = RecentFigures()
        self.primaries = RecentFigures()

    def add_reading(
        self,
        signs: Reading,
        others: Sequence[Problem],
        observed: Sequence[Problem] = (),
        *,
        now: float,
        wall: float,
    ) -> HealthReport:
        """Evaluate a reading of this host. Returns the report for the other members. `others`:
        problems that no vital sign shows. `observed`: those that this node sees at any time, so
        only the others need a report of them."""
        self.evaluator.handle(signs, now=now, wall=wall)
        me = self.hosts.setdefault(self._me, MemberHealth(self.evaluator.day))
        me.signs = signs
        me.limits = self.evaluator.limits
        me.read_at = now
        return self.replace_problems(others, observed)

    def with_figures(self, report: HealthReport, *, now: float) -> HealthReport:
        """This host's report with the figures of its ingress and its databases."""
        own = self.own_databases.current(now).items()
        primaries = [(name, figures) for name, (_, figures) in own if figures.is_primary]
        report = msgspec.structs.replace(
            report,
            traffic=self.own_traffic.take_report(),
            primaries=dict(primaries[:PRIMARIES_MAX]),
        )
        self._add_figures(report, now)
        return report

    def _add_figures(self, report: HealthReport, now: float) -> None:
        self.traffic.add(report.traffic, now=now)
        for name, figures in report.primaries.items():
            self.primaries.add(name, report.node, figures, now=now)

    def replace_problems(
        self, others: Sequence[Problem], observed: Sequence[Problem] = ()
    ) -> HealthReport:
        """Report other problems, with the vital signs of the last reading."""
        me = self.hosts.setdefault(self._me, MemberHealth(self.evaluator.day))
        me.problems = (*self.evaluator.problems.values(), *others)
        problems = sorted((*observed, *me.problems), key=most_severe_first)[:PROBLEMS_MAX]
        reported = dict(itertools.islice(me.signs.items(), SIGNS_MAX))
        return HealthReport(self._me, reported, tuple(problems), dict(self.evaluator.limits))

    def add_report(self, report: HealthReport, *, now: float) -> None:
        """Replace what is known of another member."""
        if report.node == self._me:
            return
        self._add_figures(report, now)
        host = self.hosts.get(report.node)
        if host is None:
            has_capacity = len(self.hosts) < PLOTTED_MAX
            host = MemberHealth(Day() if has_capacity else None)
            self.hosts[report.node] = host
        known = (
            (sign, value)
            for sign, value in report.signs.items()
            if sign.partition(":")[0] in VITAL_SIGNS
        )
        signs = dict(itertools.islice(known, SIGNS_MAX))  # a later release may have others
        host.signs = signs
        host.limits = report.limits
        host.read_at = now
        # A node and its clone report under one id, and only one of them knows of the duplicate.
        duplicate_id = tuple(problem for problem in report.problems if problem.key == IDENTITY)
        if duplicate_id:
            host.duplicate_id = duplicate_id
            host.duplicate_id_at = now
        elif now - host.duplicate_id_at < REPORT_TIMEOUT_S:
            duplicate_id = host.duplicate_id
        others = [problem for problem in report.problems[:PROBLEMS_MAX] if problem.key != IDENTITY]
        host.problems = (*duplicate_id, *others)
        if host.day is not None:
            host.day.add(signs, now=now)

    def forget_absent(
        self, known: Collection[NodeId], present: Collection[NodeId], *, now: float
    ) -> None:
        """Forget the members that are not `known`, and end the problems of those not `present`."""
        for node, host in list(self.hosts.items()):
            if node not in known and node != self._me:
                del self.hosts[node]
            elif node != self._me and (
                node not in present or now - host.read_at > REPORT_TIMEOUT_S
            ):
                host.problems = ()

    def own_problems(self) -> Problems:
        """The problems that this node reports."""
        me = self.hosts.get(self._me)
        if me is None:
            return {}
        return {(problem.key, problem.node): problem for problem in me.problems}

    def problems(self) -> Problems:
        """All problems of the cluster. The last leader's warning must not hide the next one's
        error."""
        found: dict[tuple[str, str], Problem] = {}
        for host in self.hosts.values():
            for problem in host.problems:
                key = problem.key, problem.node
                has_error = key in found and found[key].severity is ERROR
                if problem.severity is ERROR or not has_error:
                    found[key] = problem
        return found

    def history(
        self, node: NodeId, sign: str, *, last_s: float, points: int, now: float
    ) -> list[float | None]:
        """The means of a vital sign in `points` equal spans, up to now. None: it was not read."""
        host = self.hosts.get(node)
        step_s = last_s / points
        sums = [0.0] * points
        counts = [0] * points
        if host is not None and host.day is not None:
            for at, value in host.day.between(sign, now - last_s, now):
                index = min(max(int((at - now + last_s) / step_s), 0), points - 1)
                sums[index] += value
                counts[index] += 1
        return [total / count if count else None for total, count in zip(sums, counts, strict=True)]


def points_of(last_s: float, points: int) -> int:
    """The number of values for a plot of `last_s`: at most `points`, and at most what is
    retained."""
    resolution_s = FINE_STEP_S if last_s <= HOUR_S else STEP_S
    return max(1, min(points, math.floor(last_s / resolution_s)))


def changes(before: Problems, after: Problems) -> list[ProblemBegan | ProblemEnded]:
    """The events by which the problems changed from `before` to `after`. What begins comes first: a
    host that does not answer is why its other problems are missing."""
    began = [ProblemBegan(problem) for key, problem in after.items() if before.get(key) != problem]
    return [*began, *(ProblemEnded(*key) for key in before if key not in after)]


def most_severe_first(problem: Problem) -> tuple[bool, bool]:
    """A sort key: errors first, then warnings."""
    return problem.severity is not ERROR, problem.severity is not WARNING
