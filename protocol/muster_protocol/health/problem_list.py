"""Makes one list of the problems that a node sees itself, and of those that others report.

One cause makes one problem. So the list leaves out what follows from another problem in it:

| problem | explained by |
|---|---|
| a missing voter | the member has failed or was stopped |
| a broken connection | so has the member at one end, or others do not reach its address |
| a failed member | it answers by TCP, and only UDP packets get lost |
| the witness votes, too few vote | any member or voter that is missing |

A host with several broken connections has one problem: the fault is there, and not at the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from muster_protocol.health.cluster_health import Problems, most_severe_first
from muster_protocol.health.problems import HOST_DOWN_KEYS, QUORUM, Problem
from muster_protocol.health.remedies import kind
from muster_protocol.types import Severity

CONNECTIONS: Final = {
    "link": (
        "{} and {} do not reach each other directly",
        "check cables, switches and firewalls between {} and {}",
    ),
    "packets": (
        "UDP packets between {} and {} get lost, but TCP works",
        "let musterd's port through between {} and {} for UDP, too, in both directions",
    ),
    "tcp": (
        "TCP connections between {} and {} fail, but UDP works",
        "let musterd's port through between {} and {} for TCP, too, in both directions",
    ),
    "stream": (
        "signals and shared data do not pass between {} and {}: their handshakes fail",
        "check the load of {} and {}: muster top; if it is low: muster doctor",
    ),
}
"""The kinds of broken connections: the text, and what to do."""


def broken(what: str, one: str, other: str, *, wall: float) -> Problem:
    """A connection between two hosts that does not work. Both ends report the same problem."""
    one, other = sorted((one, other))
    text, step = (template.format(one, other) for template in CONNECTIONS[what])
    return Problem(f"{what}:{other}", one, Severity.ERROR, text, step, wall)


def merged(
    seen: Iterable[Problem], reported: Iterable[Problem], *, before: Problems = MappingProxyType({})
) -> list[Problem]:
    """One list, the most severe first. `seen` by this node now: it counts more than a report.
    `before`: the last list. What was in it has begun at that time."""
    by_key: dict[tuple[str, str], Problem] = {}
    for each in (*seen, *reported):
        by_key.setdefault((each.key, each.node), each)
    problems = list(by_key.values())
    severe = [each for each in problems if each.severity is not Severity.INFO]
    without_udp = {host for each in problems if kind(each) == "packets" for host in _ends(each)}
    away = {each.node for each in severe if each.key in HOST_DOWN_KEYS} - without_udp
    unreached = away | without_udp | {each.node for each in severe if each.key == "address"}
    has_missing = bool(away) or any(each.key == "voter" for each in problems)

    def follows(problem: Problem) -> bool:
        match kind(problem):
            case "member":
                return problem.node in without_udp
            case "link" | "tcp" | "stream":
                return bool(unreached & _ends(problem))
            case "voter":
                return problem.node in away
            case "witness" | "voters":
                return has_missing
        return False

    problems = [each for each in problems if not follows(each)]
    result = [each for each in problems if kind(each) not in CONNECTIONS]
    for what in CONNECTIONS:
        result += _grouped_by_host(what, [each for each in problems if kind(each) == what])
    return sorted(began_before(result, before), key=_most_urgent)


def _most_urgent(problem: Problem) -> tuple[bool, ...]:
    """A sort key. A program that is down matters more than the failed host that explains it."""
    return *most_severe_first(problem), problem.key != QUORUM, kind(problem) != "program"


def began_before(problems: Iterable[Problem], before: Problems) -> Iterator[Problem]:
    """These problems, each with the time at which it began."""
    for problem in problems:
        last = before.get((problem.key, problem.node))
        yield replace(problem, since=last.since) if last is not None else problem


def _ends(problem: Problem) -> set[str]:
    return {problem.node, problem.key.partition(":")[2]}


def _grouped_by_host(what: str, pairs: list[Problem]) -> Iterator[Problem]:
    """The fewest problems that explain these broken connections."""
    while pairs:
        ends = Counter(sorted(end for pair in pairs for end in _ends(pair)))
        ((host, times),) = ends.most_common(1)
        here = [pair for pair in pairs if host in _ends(pair)]
        pairs = [pair for pair in pairs if pair not in here]
        if times == 1:
            yield from here
            continue
        others = ", ".join(sorted(end for pair in here for end in _ends(pair) - {host}))
        text, step = (template.format(host, others) for template in CONNECTIONS[what])
        yield replace(here[0], key=f"{what}:{host}", node="", text=text, next=step)
