"""Which host gets an instance of a program.

First the constraints exclude hosts, each with a reason that `muster explain` shows. Then the
score decides: 0.3 free processor, 0.3 free memory, 0.2 few instances, 0.1 network and 0.1
capabilities. Two corrections are needed, because the reported loads are seconds old:

* An instance that was just placed counts at once, by the number of instances, which is compared
  with that of the other hosts. With a fixed hundredth for each instance, twelve programs that are
  started together all go to the host that was the least busy by a little.
* A load that a host has not reported counts as average. If it counted as idle, a host without
  measurements would get everything.

That is the strategy `weighted`. With `least_connections`, only the numbers of instances count. With
`round_robin`, an instance goes to the host that has waited for one longest.

A systemd unit that runs already when a user declares it stays where it is. If it runs on too many
hosts, no host gets it until somebody has stopped the surplus: only operators know which host has
the right data. Once the cluster runs the unit, a host that also runs it by itself cannot get it.

The network's part of the score is how near a host is to most members. Capabilities are the same
for all hosts until something measures them.
"""

from __future__ import annotations

import bisect
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Final, Literal

import msgspec

from muster_protocol.health.signs import format_value
from muster_protocol.programs.exchange import HostLoad
from muster_protocol.programs.reasons import (
    LOADS,
    Code,
    Plain,
    Reason,
    code_of,
    detail_of,
    prefixed,
    with_text,
)
from muster_protocol.programs.records import Allocation, Program
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.gpus import is_busy, why_too_few
from muster_protocol.scheduler.port_usage import PortConflict
from muster_protocol.types import NodeId

SLOW_CHECK: Final = "that takes long on"
NO_WORKER: Final = Plain("no worker runs there")
CAPABILITY_SCORE: Final = 0.1

NAMED_MAX: Final = 3
"""A note names no more hosts that have the same reason. `muster explain` names all."""

_PROGRESS: Final = (Code.PULLING, Code.LOAD_BLOCKED, Code.UNCHECKED, Code.CHECK_HANGS, Code.COPYING)
_AWAITS_HOST: Final = (Code.AWAITS_LAST_HOST, Code.AWAITS_CHOSEN_HOST, Code.HOST_STARTING)
_TRANSIENT: Final = (*_PROGRESS, *LOADS, *_AWAITS_HOST, Code.CONVERTING, Code.PORT_BUSY)

Strategy = Literal["weighted", "least_connections", "round_robin"]


class CandidateHost(msgspec.Struct, frozen=True):
    """A host that could get an instance. `instances`: the number of instances on it, or its turn
    for `round_robin`. `siblings`: the instances of this program there. `fit`: why the host cannot
    run this version of the program: "" if it can, None if it has not checked. `runs_unit`: as in
    `Fit`. `has_capacity`: it has enough memory for the instance, as far as that is known
    (`capacity`).
    """

    node: NodeId
    name: str
    load: HostLoad
    labels: Mapping[str, str] = {}
    instances: int = 0
    siblings: int = 0
    fit: Reason | None = ""
    runs_unit: bool = False
    is_drained: bool = False
    has_capacity: bool = True
    gpus: int = 0
    """All that it has, also those in use."""
    ports: PortConflict = PortConflict()


class Choice(msgspec.Struct, frozen=True):
    """The evaluation of one host. `why_not`: "" if it may get the instance. `has_capacity`: as in
    `CandidateHost`. A host without that gets an instance only if no other can. So does one that
    `shares_port`: another program has the same port there, perhaps on another address."""

    node: NodeId
    name: str
    why_not: Reason
    score: float
    has_capacity: bool = True
    shares_port: bool = False


def evaluate(
    program: Program,
    candidates: Sequence[CandidateHost],
    *,
    avoid: str = "",
    homes: Collection[str] = (),
) -> list[Choice]:
    """Evaluate all hosts, the best first. `avoid`: a node that comes last. `homes`: the nodes where
    the program runs, or ran last."""
    cpu = _with_defaults([each.load.cpu for each in candidates])
    memory = _with_defaults([each.load.memory for each in candidates])
    nearness = _with_defaults([each.load.nearness for each in candidates])
    most = max((each.instances for each in candidates), default=0)
    running = strays(candidates)
    choices = []
    for host, free_cpu, free_memory, near in zip(candidates, cpu, memory, nearness, strict=True):
        score = _score(_base_score(free_cpu, free_memory, near), host.instances, most)
        reason = refusal(program, host) or Plain(_why_elsewhere(program, host, running, homes))
        choices.append(
            Choice(host.node, host.name, reason, score, host.has_capacity, host.ports.is_possible)
        )
    return sorted(choices, key=lambda choice: _rank(program, choice, avoid))


def _base_score(cpu: float, memory: float, nearness: float) -> float:
    """The part of the score that does not depend on instances."""
    return 0.3 * cpu + 0.3 * memory + 0.1 * nearness + CAPABILITY_SCORE


def _score(base_score: float, instances: int, most: int) -> float:
    return round(base_score + 0.2 * (1 - instances / (1 + most)), 3)


class HostRanking:
    """All hosts with their scores, the best first.

    A score does not depend on the program. So the first host here that may run a program is the one
    that `evaluate` would name first.
    """

    def __init__(self, loads: Mapping[NodeId, HostLoad], instances: Mapping[str, int]) -> None:
        """`instances`: how many each node has."""
        cpu = _with_defaults([load.cpu for load in loads.values()])
        memory = _with_defaults([load.memory for load in loads.values()])
        nearness = _with_defaults([load.nearness for load in loads.values()])
        self._bases = dict(zip(loads, map(_base_score, cpu, memory, nearness), strict=True))
        self._counts = {node: instances.get(node, 0) for node in loads}
        self._sort()

    def __iter__(self) -> Iterator[tuple[NodeId, float]]:
        return ((node, -score) for score, node in self._order)

    def add(self, node: NodeId, instances: int) -> None:
        """Count so many more instances on this host."""
        before = self._counts[node]
        self._counts[node] += instances
        if before == self._most or self._counts[node] > self._most:
            self._sort()  # the other scores depend on the largest number
            return
        del self._order[bisect.bisect_left(self._order, self._keys[node])]
        self._keys[node] = self._sort_key(node)
        bisect.insort(self._order, self._keys[node])

    def _sort(self) -> None:
        self._most = max(self._counts.values(), default=0)
        self._keys = {node: self._sort_key(node) for node in self._counts}
        self._order = sorted(self._keys.values())

    def _sort_key(self, node: NodeId) -> tuple[float, NodeId]:
        return -_score(self._bases[node], self._counts[node], self._most), node


def is_awaited(reason: Reason) -> bool:
    """Whether a host's check is still under way."""
    return code_of(reason) in (Code.UNCHECKED, *LOADS)


def is_refusal(reason: Reason) -> bool:
    """Whether a host cannot run a program, and that will not change by waiting."""
    return bool(reason) and code_of(reason) not in _TRANSIENT and not is_busy(reason)


def strays(candidates: Sequence[CandidateHost]) -> list[str]:
    """The hosts where a program's unit runs without the cluster."""
    return sorted(each.name for each in candidates if each.runs_unit and not each.siblings)


def mismatch(program: Program, host_name: str, labels: Mapping[str, str]) -> str:
    """Why a declaration does not allow a host with this name and these labels; "" if it does."""
    if program.on and host_name not in program.on:
        return f"it may run on {', '.join(program.on)} only"
    for label, wanted in program.labels.items():
        if labels.get(label) != wanted:
            return f"the host lacks the label {label}={wanted}"
    return ""


def awaited_hosts(program: Program, starting: Collection[str], refusal: Reason = "") -> Reason:
    """The note about those of these starting hosts that may run a program; "" if none may. Their
    labels are unknown until their workers report. `refusal`: of the other hosts."""
    names = [name for name in starting if not program.on or name in program.on]
    return say(Code.HOST_STARTING, host=_listed(names), detail=str(refusal)) if names else ""


def excluded(program: Program, host: CandidateHost) -> Reason:
    """Why an operator does not want this program on this host, or has not equipped the host for it;
    "" if there is no reason."""
    if host.is_drained:
        return Plain("the host is drained")
    if reason := mismatch(program, host.name, host.labels):
        return Plain(reason)
    return why_too_few(needed=program.task.gpus, installed=host.gpus) if program.task.needs else ""


def refusal(program: Program, host: CandidateHost) -> Reason:
    """Why this host cannot get an instance, whatever runs elsewhere; "" if it can."""
    if program.task.units and host.fit is None:
        return say(Code.UNCHECKED)  # the unit may run there, even on a host where it should not
    if reason := excluded(program, host):
        return reason
    if host.siblings and not (program.everywhere or program.keyed):
        return Plain("an instance runs there already")
    return say(Code.UNCHECKED) if host.fit is None else host.fit or host.ports.why_not


def _why_elsewhere(
    program: Program, host: CandidateHost, running: Sequence[str], homes: Collection[str]
) -> str:
    """Why a unit does not start on this host. `running`: where it runs by itself."""
    if program.everywhere or not running:
        return ""
    unit = " or ".join(program.task.units)
    if homes:  # the cluster runs this unit, or ran it before
        is_stray = host.name in running and host.node not in homes
        return f"{unit} runs there without the cluster: stop it" if is_stray else ""
    names = ", ".join(running)  # the unit is new to the cluster, and runs already
    if len(running) > program.replicas:
        return f"{unit} runs on {names}: stop it on all but {program.replicas}"
    return "" if host.name in running else f"{unit} runs on {names}"


def _rank(
    program: Program, choice: Choice, avoid: str
) -> tuple[bool, bool, bool, bool, int, float, str]:
    """The sort key of hosts: a preferred host comes before one with a better score."""
    is_preferred = choice.name in program.prefer
    preference = program.prefer.index(choice.name) if is_preferred else len(program.prefer)
    return bool(choice.why_not), *flaws(choice, avoid), preference, -choice.score, choice.node


def flaws(choice: Choice, avoid: str) -> tuple[bool, bool, bool]:
    """Why a program may fail on a host that fits, the worst first."""
    return choice.node == avoid, choice.shares_port, not choice.has_capacity


def _with_defaults(fractions: list[float | None]) -> list[float]:
    """The fractions, with the average in place of unknown ones."""
    known = [fraction for fraction in fractions if fraction is not None]
    average = sum(known) / len(known) if known else 0.5
    return [average if fraction is None else fraction for fraction in fractions]


def _listed(names: list[str]) -> str:
    return ", ".join(names) if len(names) <= NAMED_MAX else f"{len(names)} hosts"


def progress(program: Program, allocation: Allocation, choices: list[Choice]) -> Reason:
    """The note about hosts that import an agent, such as `loading on n3 (12 s)`, or ""."""
    loading = {each.name: each.why_not for each in choices if code_of(each.why_not) in LOADS}
    what = (
        " the new version" if allocation.session and allocation.version != program.version else ""
    )
    hosts = [f"{name} ({detail_of(loading[name])})" for name in sorted(loading)]
    code = Code.BUILDING if Code.BUILDING in map(code_of, loading.values()) else Code.LOADING
    return with_text(say(code), f"loading{what} on {_listed(hosts)}") if hosts else ""


def under_way(program: Program, allocation: Allocation, choices: list[Choice]) -> Reason:
    """The note about those of these hosts that get ready for an instance; "" if none does."""

    def hosts(code: Code) -> list[str]:
        return sorted(choice.name for choice in choices if code_of(choice.why_not) is code)

    if hosts(Code.PULLING):
        return say(Code.PULLING)
    if note := progress(program, allocation, choices):
        return note
    checking = say(Code.CHECKING)
    if names := hosts(Code.UNCHECKED):
        return with_text(checking, f"{checking}: waiting for {_listed(names)}")
    if names := hosts(Code.LOAD_BLOCKED):
        return prefixed(_listed(names), say(Code.LOAD_BLOCKED))
    if names := hosts(Code.CHECK_HANGS):
        return with_text(checking, f"{checking}: {SLOW_CHECK} {_listed(names)}")
    receiver = next((each for each in choices if code_of(each.why_not) is Code.COPYING), None)
    return prefixed(f"it moves to {receiver.name}", receiver.why_not) if receiver else ""


def copying(host: str, missing_bytes: int = 0) -> Reason:
    """Why a host that receives a volume does not get its program yet."""
    amount = format_value(missing_bytes, "bytes") if missing_bytes else ""
    return say(Code.COPYING, host=host, detail=amount, left=amount and f": {amount} to go")


def why_not_moved(
    program: Program, allocation: Allocation, choices: list[Choice], target: str
) -> Reason:
    """Why an instance does not leave for the host `target` yet."""
    there = [choice for choice in choices if choice.name == target]
    reason = there[0].why_not if there else NO_WORKER
    if code_of(reason) is Code.NO_REPLICA:  # the next decision orders one
        return prefixed(f"it moves to {target}", copying(target))
    note = summary(Plain(f"it cannot move to {target}: {reason}"), there)
    return under_way(program, allocation, there) or note


def why_none(program: Program, allocation: Allocation, choices: list[Choice]) -> Reason:
    """Why no host can run an instance, each reason once."""
    what: Reason = say(Code.NO_HOST)
    if note := under_way(program, allocation, choices):
        return note
    if allocation.session and allocation.version != program.version:
        what = with_text(what, "no host can run the wanted version")
    elif allocation.session:  # it still runs, but should move to another host
        what = say(Code.NO_OTHER_HOST)
        choices = [c for c in choices if c.node != allocation.node]
    elif program.everywhere and choices:
        what = with_text(what, f"{choices[0].name} cannot run it")
    return explained(what, choices)


def explained(what: Reason, choices: list[Choice]) -> Reason:
    """`what`, and why these hosts cannot run a program."""
    if len({str(choice.why_not) for choice in choices}) > 1:
        return summary(with_text(what, f"{what} ({reasons(choices)})"), choices)
    no_worker = "there is no worker: systemctl enable --now muster-worker"
    reason = choices[0].why_not if choices else no_worker
    return summary(with_text(what, f"{what}: {reason}"), choices)


def summary(note: Reason, choices: Sequence[Choice]) -> Reason:
    """A note that quotes the reasons of these hosts. It gets the code of a host that gets ready,
    or else of one that lacks GPUs, because commands go on waiting or give up accordingly."""
    found = {code_of(choice.why_not): choice.why_not for choice in choices}
    quoted = (found[code] for code in (*_PROGRESS, Code.TOO_FEW_GPUS) if code in found)
    return with_text(next(quoted, note), str(note))


def reasons(choices: list[Choice]) -> str:
    """Why these hosts cannot run a program, each reason once: `n1, n2: the host is drained`."""
    hosts: dict[str, list[str]] = {}
    for choice in sorted(choices, key=lambda choice: choice.name):
        hosts.setdefault(str(choice.why_not), []).append(choice.name)
    return "; ".join(f"{_listed(names)}: {reason}" for reason, names in hosts.items())
