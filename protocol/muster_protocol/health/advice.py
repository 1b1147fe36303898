"""Finds the causes of slow writes, calls and signals, and advises what would make them faster.

**A write** is answered when the leader and enough others to make a majority of the voters have it
on their disks. So it waits for a slow disk if that is the leader's, or if a majority would
include one in any case. The same holds for daemons that get their CPU time late, and for voters
that are far from the leader. **A call** waits for the write that saves its agent's state, and for
the calls before it if the agent is busy all the time. **A signal** waits for the daemons of both
hosts.

There is no advice while all is fast, or if no cause explains the delay: it may be the work
itself.

A problem stays for `CLEAR_AFTER_S` after its cause is gone. Its text then compares the times before
and after, so operators see whether their change has helped. The event of its end keeps that text.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final

import msgspec

from muster_protocol.health.cluster_health import ClusterHealth
from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import INFO, MINUTE
from muster_protocol.health.signs import REQUEST_SIGNS, Reading, format_value
from muster_protocol.units import format_duration

WINDOW_S: Final = 2 * MINUTE
"""The time over which the leader takes its means."""

RAISE_AFTER_S: Final = 5 * MINUTE
CLEAR_AFTER_S: Final = 5 * MINUTE
"""How long a cause must last until there is a problem, and be gone until the problem ends."""

SLOW_S: Final = 0.02
"""Requests that take less are fast: a hard disk needs some 10 ms for a write."""

RATE_MIN_PER_S: Final = 1.0
"""Requests that are rarer, in the whole cluster, cost nobody much time."""

SAVES: Final = 2
"""How many saves one call may wait for: the save that is under way, and its own."""

BUSY_FRACTION: Final = 0.7
"""If an agent is busy for this fraction of its time, a call waits for twice as long as it takes."""

EVIDENCE: Final = ("sync", "daemon.late", "agent.busy")
"""The vital signs that show a cause."""

DIVIDE: Final = "divide its work among several agents; if it waits for others, use async actions"


class RequestStats(msgspec.Struct, frozen=True):
    """The rate of one kind of request in the whole cluster, and its mean latency."""

    per_s: float
    latency_s: float


ROUND_TRIP: Final = "away"
"""A vital sign that only the leader knows: the round-trip time of its pings to a host."""


_LATE: Final = (
    "daemon.late",
    6,  # a write waits for so many turns of event loops
    "musterd on {hosts}, which gets its CPU time late",
    "see what uses the CPU, on {hosts}: top",
)

CAUSES: Final = (
    _LATE,
    (
        "sync",
        3,  # a write waits for the syncs of two earlier batches, and of its own
        "the disk of {hosts}",
        "put state_dir on a faster disk, on {hosts}",
    ),
    (
        ROUND_TRIP,
        3,
        "the network between the leader and {hosts}",
        "let hosts vote that are near each other: muster topology, then muster raft add and remove",
    ),
)
"""How slow hosts delay the requests of others: the vital sign that shows it; how often one request
may wait for it, so it explains a delay if it is at least that fraction of it; and the text for
operators, with the next step."""

TRANSFER: Final = "let another voter lead: muster raft transfer"


class Bottleneck(msgspec.Struct, frozen=True):
    """A cause that explains the present delay. `signs`: of the requests that wait for it. `node`:
    the slow host, or "" if there are several."""

    signs: tuple[str, ...]
    node: str
    cause: str
    next: str


def request_stats_of(
    cluster: ClusterHealth, *, last_s: float, now: float
) -> dict[str, RequestStats]:
    """The rate and latency of each kind of request in this time, by the keys of `REQUEST_SIGNS`."""
    by_sign = {}
    days = [host.day for host in cluster.hosts.values() if host.day is not None]
    for time_sign, rate_sign in REQUEST_SIGNS.items():
        per_s = 0.0
        answered = 0.0
        waited_s = 0.0
        for day in days:
            rates = day.last(rate_sign, last_s, now=now)
            times = day.last(time_sign, last_s, now=now)
            measured = [rate for rate in rates if rate == rate]  # NaN differs from itself
            per_s += sum(measured) / len(measured) if measured else 0.0
            samples = [
                (rate, time) for rate, time in zip(rates, times, strict=False) if time == time
            ]
            answered += sum(rate for rate, _ in samples)
            waited_s += sum(rate * time for rate, time in samples)
        if answered:
            by_sign[time_sign] = RequestStats(per_s, waited_s / answered)
    return by_sign


def find_bottlenecks(
    request_stats: Mapping[str, RequestStats],
    hosts: Mapping[str, Reading],
    *,
    voters: Collection[str],
    leader: str,
) -> list[Bottleneck]:
    """Find the causes of slow requests. `hosts`: the vital signs of all present hosts by their
    names, as means of the last minutes, and `ROUND_TRIP`. `voters`: those with data, so not the
    witness."""
    slow = {
        sign: stats.latency_s
        for sign, stats in request_stats.items()
        if stats.latency_s >= SLOW_S and stats.per_s >= RATE_MIN_PER_S
    }
    bottlenecks = []
    if "write" in slow:
        # Calls that take at most `SAVES` times as long as a write wait for the same cause.
        is_alike = slow.get("call", math.inf) <= SAVES * slow["write"]
        signs = ("write", "call") if is_alike else ("write",)
        present = {name: hosts[name] for name in voters if name in hosts}
        needed = len(voters) // 2 + 1
        bottlenecks += _first_cause(signs, slow["write"], CAUSES, present, leader, needed=needed)
    if "call" in slow and not any("call" in bottleneck.signs for bottleneck in bottlenecks):
        bottlenecks += _busiest_agent(hosts)
    if "signal" in slow:
        took_s = slow["signal"]
        bottlenecks += _first_cause(("signal",), took_s, (_LATE,), hosts, "", needed=len(hosts))
    return bottlenecks


def _first_cause(
    signs: tuple[str, ...],
    took_s: float,
    causes: Sequence[tuple[str, int, str, str]],
    hosts: Mapping[str, Reading],
    leader: str,
    *,
    needed: int,
) -> list[Bottleneck]:
    """The first cause that explains the delay. `needed`: so many of these hosts must have done
    their part, with the leader among them."""
    if len(hosts) < needed:
        return []
    for sign, times, template, step in causes:
        delays = {name: hosts[name].get(sign, 0.0) for name in sorted(hosts)}
        quorum_s = sorted(delays.values())[needed - 1]
        waits_s = max(quorum_s, delays.get(leader, 0.0))
        if waits_s < took_s / times:
            continue  # too short to explain the delay
        fast = {name: value for name, value in delays.items() if value < waits_s / 2}
        slow = [name for name in delays if name not in fast]
        if quorum_s < waits_s / 2:  # with another leader, it would take half the time
            slow = [leader]
            step = TRANSFER
        slow_names = " or ".join(filter(None, (", ".join(slow[:-1]), slow[-1])))
        best = max(fast, key=lambda name: fast[name], default="")
        comparison = f"; {best}: {format_duration(fast[best])}" if best and fast[best] else ""
        wait = format_duration(waits_s)
        cause = f"{template.format(hosts=slow_names)} ({wait} each time{comparison})"
        node = slow[0] if len(slow) == 1 else ""
        return [Bottleneck(signs, node, cause, step.format(hosts=slow_names))]
    return []


def _busiest_agent(hosts: Mapping[str, Reading]) -> list[Bottleneck]:
    """The agent with the least time left, if it has hardly any."""
    agents = [
        (fraction, sign, node)
        for node in hosts
        for sign, fraction in hosts[node].items()
        if sign.startswith("agent.busy:") and fraction >= BUSY_FRACTION
    ]
    if not agents:
        return []
    fraction, sign, node = max(agents)
    figures = f"busy {format_value(fraction, 'share')} of the time"
    cause = f"the agent {sign.partition(':')[2]} on {node} ({figures})"
    return [Bottleneck(("call",), node, cause, DIVIDE)]


class _TrackedBottleneck(msgspec.Struct):
    """`took_s`: the longest mean time of the requests that waited."""

    bottleneck: Bottleneck
    first_at: float
    last_at: float
    took_s: float = 0.0

    @property
    def is_reported(self) -> bool:
        return self.last_at - self.first_at >= RAISE_AFTER_S


class Advisor:
    """Turns the bottlenecks that the leader finds into problems."""

    def __init__(self) -> None:
        self._tracked: dict[tuple[str, str], _TrackedBottleneck] = {}

    def problems(
        self,
        request_stats: Mapping[str, RequestStats],
        bottlenecks: Sequence[Bottleneck],
        *,
        now: float,
        wall: float,
    ) -> tuple[Problem, ...]:
        """The present problems. A node that does not lead any more finds nothing, and still reports
        for `CLEAR_AFTER_S` whether a change has helped."""
        for bottleneck in bottlenecks:
            key = (bottleneck.signs[0], bottleneck.node)
            took_s = request_stats[bottleneck.signs[0]].latency_s
            tracked = self._tracked.setdefault(key, _TrackedBottleneck(bottleneck, now, now))
            tracked.bottleneck = bottleneck
            tracked.last_at = now
            tracked.took_s = max(tracked.took_s, took_s)
        self._tracked = {
            key: tracked
            for key, tracked in self._tracked.items()
            if tracked.last_at == now
            or (tracked.is_reported and now - tracked.last_at < CLEAR_AFTER_S)
        }
        return tuple(
            Problem(sign, node, INFO, *_texts(tracked, request_stats, now), wall)
            for (sign, node), tracked in self._tracked.items()
            if tracked.is_reported
        )


def _texts(
    tracked: _TrackedBottleneck, request_stats: Mapping[str, RequestStats], now: float
) -> tuple[str, str]:
    """The text of a problem, and what to do."""
    bottleneck = tracked.bottleneck
    if tracked.last_at == now:  # the cause is still there
        times = [
            f"{REQUEST_SIGNS[sign]} {format_duration(request_stats[sign].latency_s)}"
            for sign in bottleneck.signs
        ]
        summary = " and ".join(times).replace(" ", " take ", 1)
        return f"{summary}: they wait for {bottleneck.cause}", bottleneck.next
    # The cause is gone. For `CLEAR_AFTER_S`, the problem compares the times before and after.
    what = REQUEST_SIGNS[bottleneck.signs[0]]
    stats = request_stats.get(bottleneck.signs[0])
    after = (
        f"{what} take {format_duration(stats.latency_s)} now"
        if stats
        else f"there are no {what} now"
    )
    return (
        (
            f"{after}; they took {format_duration(tracked.took_s)} "
            f"while they waited for {bottleneck.cause}"
        ),
        "",
    )
