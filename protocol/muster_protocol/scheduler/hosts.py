"""The hosts that can take instances now, as the leader knows them from their workers' renewals."""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from datetime import datetime

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.exchange import Fit, HostData, HostFacts, HostLoad, Phase
from muster_protocol.programs.images import is_unresolved
from muster_protocol.programs.postgres.proxies import is_proxy
from muster_protocol.programs.reasons import Code, Reason, code_of
from muster_protocol.programs.records import Allocation, Drain, Program, StoredRecord
from muster_protocol.programs.requirements import is_too_new
from muster_protocol.programs.wording import say
from muster_protocol.programs.workloads import is_address
from muster_protocol.scheduler.capacity import Memory, Shortage
from muster_protocol.scheduler.entries import Entries
from muster_protocol.scheduler.gpus import GpuUsage
from muster_protocol.scheduler.placement import (
    NO_WORKER,
    CandidateHost,
    Choice,
    HostRanking,
    Strategy,
    evaluate,
    excluded,
    is_refusal,
    refusal,
    strays,
)
from muster_protocol.scheduler.port_usage import PortUsage
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId


def is_drained(worker: ReportedWorker, drains: Mapping[str, StoredRecord[Drain]]) -> bool:
    """Whether an operator has drained this host, or its worker is about to end. A drain until the
    next boot ends with it."""
    renew = worker.renew
    drain = drains.get(worker.node)
    return renew.is_leaving or (drain is not None and drain.record.boot in ("", renew.facts.boot))


class Hosts:
    """All hosts, as one decision of the leader sees them. An instance that it assigns to a host
    counts there at once."""

    def __init__(
        self,
        *,
        workers: Mapping[str, ReportedWorker],
        counts: Mapping[str, int],
        allocations: Iterable[tuple[str, Allocation]],
        drains: Mapping[str, StoredRecord[Drain]],
        names: Mapping[NodeId, str],
        strategy: Strategy = "weighted",
        turns: Mapping[str, int] = {},
        memory: Callable[[], Memory] = Memory,
        classes: Collection[str] = (),
        gpus: GpuUsage | None = None,
        ports: PortUsage | None = None,
        entries: Entries | None = None,
    ) -> None:
        """`workers`: by session, only those that may get instances. `counts`: how many each node
        has. `allocations`: of the programs that are evaluated, with their names. `names`: of the
        nodes. `turns`: higher for a node that got an instance later. `memory`: is asked only if a
        program is evaluated. `classes`: the keyed ones. All shards of one count as one instance."""
        self._strategy = strategy
        self._drains = drains
        self._names = names
        self._get_memory = memory
        self._classes = classes
        self._entries = entries or Entries(StoredPrograms())
        self._gpus = gpus or GpuUsage()
        self.ports = ports or PortUsage()
        self._by_node = {worker.node: (session, worker) for session, worker in workers.items()}
        self._loads = self.effective_loads({w.node: w.renew.load for w in workers.values()})
        self._counts = collections.Counter(counts)
        self._weights = collections.Counter(turns if strategy == "round_robin" else counts)
        """What counts in the score as the number of instances."""
        self._reserved: collections.Counter[str] = collections.Counter()
        """The memory that instances take on each node for which this decision gives them one."""
        self.instances_by_program: collections.Counter[tuple[str, str]] = collections.Counter()
        """How many instances of each program that is evaluated each node has."""
        self._homes: dict[str, set[str]] = collections.defaultdict(set)
        """The nodes where each program runs, or ran last."""
        for name, allocation in allocations:
            if allocation.node:
                self._homes[name].add(allocation.node)
            if allocation.session:
                self.instances_by_program[name, allocation.node] += 1

    def add(self, name: str, node: str) -> None:
        """This node gets one more instance of this program."""
        self._count(name, node, 1)

    def drop(self, name: str, node: str) -> None:
        """An instance of this program has ended on this node."""
        self._count(name, node, -1)

    def _count(self, name: str, node: str, change: int) -> None:
        self._reserved[node] += change * self.need(name)
        others = self.instances_by_program[name, node] + min(change, 0)
        self.instances_by_program[name, node] += change
        if name in self._classes and others:
            return
        weight = change
        if self._strategy == "round_robin":
            last_turn = max(self._weights.values(), default=0)
            weight = 1 + last_turn - self._weights[node] if change > 0 else 0
        if NodeId(node) in self._by_node:
            self._ranking.add(NodeId(node), weight)
        self._weights[node] += weight
        self._counts[node] += change

    @functools.cached_property
    def _ranking(self) -> HostRanking:
        return HostRanking(self._loads, self._weights)

    @functools.cached_property
    def memory(self) -> Memory:
        return self._get_memory()

    def need(self, name: str) -> int:
        """The memory that an instance of this program needs; 0 if that is not known."""
        return self.memory.needs.get(name, 0)

    def _free(self, node: str) -> float:
        return self.memory.free.get(node, math.inf) - self._reserved[node]

    def has_capacity(self, node: str, name: str) -> bool:
        """Check that this host has enough memory for another instance of this program."""
        need = self.need(name)
        return not need or self._free(node) >= need

    def free_gpus(self, node: str) -> int:
        """The GPUs that no stored allocation holds. Negative if the host has lost some."""
        return self._installed_gpus(node) - self._gpus.used[node]

    def gpus_beside_services(self, node: str) -> int:
        """The GPUs that are free once the jobs on this host have ended."""
        return self._installed_gpus(node) - self._gpus.by_services[node]

    def _installed_gpus(self, node: str) -> int:
        facts = self.facts(node)
        return len(facts.gpus) if facts is not None else 0

    def still_running(self, name: str, slot: str) -> str:
        """A node whose worker reports that this instance runs; "" if there is none."""
        for node, (_, worker) in self._by_node.items():
            for state in worker.states.values():
                if (state.name, state.slot) == (name, slot) and state.phase is not Phase.ENDED:
                    return node
        return ""

    def shortage(self, node: NodeId, held: Collection[tuple[str, Program]]) -> Shortage | None:
        """The programs that would find no host with enough GPUs, or else with enough memory, if
        this host died. `held`: its instances."""
        return self._gpu_shortage(node, held) or self._memory_shortage(node, held)

    def _gpu_shortage(self, node: NodeId, held: Iterable[tuple[str, Program]]) -> Shortage | None:
        taken: collections.Counter[str] = collections.Counter()
        short: list[Shortage] = []
        for name, program in sorted(held, key=lambda instance: -instance[1].task.gpus):
            needed = program.task.gpus
            if program.everywhere or program.task.once or not needed:
                continue
            successors = self._successors(node, name, program)
            free = {each: self.gpus_beside_services(each) - taken[each] for each in successors}
            successor = next((each for each in free if free[each] >= needed), None)
            if successor is not None:
                taken[successor] += needed
            elif free:
                short.append(Shortage((name,), 0, max(free, key=free.__getitem__), 0, needed))
        names = tuple(each.programs[0] for each in short)
        return replace(short[0], programs=names) if short else None

    def _memory_shortage(
        self, node: NodeId, held: Iterable[tuple[str, Program]]
    ) -> Shortage | None:
        assigned = []
        short = []
        nearest = node
        for name, program in sorted(held, key=lambda instance: -self.need(instance[0])):
            if program.everywhere or program.task.once or not self.need(name):
                continue
            successors = self._successors(node, name, program)
            successor = next((each for each in successors if self.has_capacity(each, name)), None)
            if successor is not None:
                self.add(name, successor)
                assigned.append((name, successor))
            elif full := list(self._successors(node, name, program)):
                # Without any successor, it would lack more than memory.
                short.append(name)
                if len(short) == 1:
                    nearest = max(full, key=self._free)
        missing = sum(map(self.need, short)) - self._free(nearest)
        for instance in assigned:
            self.drop(*instance)
        names = tuple(dict.fromkeys(short))
        return Shortage(names, self.need(short[0]), nearest, int(missing)) if short else None

    def _successors(self, node: NodeId, name: str, program: Program) -> Iterator[NodeId]:
        """The hosts that could take over an instance from this one, the best first."""
        nodes = (other for other, _ in self._ranking if other != node)
        return (other for other in nodes if self.may_get(other, name, program))

    @functools.cached_property
    def _runnable_everywhere(self) -> frozenset[tuple[str, int]]:
        """The programs that every host has checked and can run, by name and version."""
        replies = dict.fromkeys(worker.answers for _, worker in self._by_node.values())
        able = [each.runnable for each in replies]
        return able[0].intersection(*able[1:]) if able else frozenset()

    def session(self, node: NodeId) -> str:
        """The session that gets this node's instances."""
        return self._by_node[node][0]

    def facts(self, node: str) -> HostFacts | None:
        """The facts about this node's host; None if it takes no instances now."""
        entry = self._by_node.get(NodeId(node))
        return entry[1].renew.facts if entry is not None else None

    def boot_id(self, node: str) -> str:
        """The boot id of this node's host; "" if it takes no instances now."""
        facts = self.facts(node)
        return facts.boot if facts is not None else ""

    def is_member(self, node: str, program: Program) -> bool:
        """Whether this node is in the cluster, if only for now without a worker, and its user lets
        this program run there."""
        return node in self._names and (not program.on or self.name(node) in program.on)

    def name(self, node: str) -> str:
        """A node's name, or the beginning of its id."""
        return self._names.get(NodeId(node), node[:8])

    def nodes_of(self, name: str) -> list[str]:
        """The nodes that run this program, if it is among those that are evaluated."""
        return [
            node
            for (each, node), count in self.instances_by_program.items()
            if each == name and count > 0
        ]

    def loss(self, allocation: Allocation) -> dict[str, object]:
        """The data of a signal about a start that lacks the newest changes."""
        origin = allocation.origin
        if origin is None or not origin.has_loss:
            return {}
        since, until = map(datetime.fromtimestamp, (origin.wall, origin.until))
        lost = f"changes from {since:%H:%M:%S} to at most {until:%H:%M:%S} are missing"
        # If that host is here, it has lost them, or the program would run there.
        if origin.node in self._names and origin.node not in self:
            lost += f", {self.name(origin.node)} keeps them"
        return {"lost": lost, "lost_since": origin.wall, "lost_until": origin.until}

    def instance_count(self, node: str) -> int:
        """The number of instances on this node."""
        return self._counts[node]

    def evaluate(
        self,
        name: str,
        program: Program,
        *,
        avoid: str = "",
        instead: str = "",
        asked: float | None = None,
    ) -> list[Choice]:
        """All hosts for one more instance of this program, the best first. Hosts in `Program.on`
        without a worker come last. `instead`: the node of an instance that ends for the new one.
        `asked`: only answers to this question count (`CheckProgram.asked`)."""
        candidates = [
            self._candidate(node, name, program, has_one_less=node == instead, asked=asked)
            for node in self._by_node
        ]
        missing = [each for each in program.on if each not in {host.name for host in candidates}]
        return [
            *evaluate(program, candidates, avoid=avoid, homes=self._homes.get(name, ())),
            *(Choice(NodeId(""), each, NO_WORKER, 0.0) for each in missing),
        ]

    def best(self, name: str, program: Program) -> Choice | None:
        """The first host of `evaluate`, without evaluating all of them. None if any host cannot run
        this program or has not checked it, if none may get it, or if ports may collide. Not for
        programs with `prefer`."""
        if (name, program.version) not in self._runnable_everywhere:
            return None
        full = None
        for node, score in self._ranking:
            host = self._candidate(node, name, program)
            if not refusal(program, host):
                if host.ports.is_possible:
                    return None
                choice = Choice(node, host.name, "", score, host.has_capacity)
                if host.has_capacity:
                    return choice
                full = full or choice
        return full

    def data(self, name: str, program: Program) -> dict[NodeId, HostData | None]:
        """The volume of this program on each host that has checked it; None if it has none. A host
        that may not check gives a reason, and is left out."""
        volumes = {}
        for node, (_, worker) in self._by_node.items():
            fit = worker.answers.of.get((name, program.version))
            data = worker.data.get(name)
            if fit is not None and (data is not None or not fit.why_not):
                volumes[node] = data
        return volumes

    def is_checking(self, node: str, name: str, program: Program) -> bool:
        """Whether this host is there, and has still to answer the check of this program."""
        entry = self._by_node.get(NodeId(node))
        if entry is None or entry[1].renew.is_leaving:
            return False
        return (name, program.version) not in entry[1].answers.of

    def is_older(self, node: NodeId) -> bool:
        """Whether this host's worker is too old to move the volume of a stopped program."""
        return not self._by_node[node][1].renew.knows(features.VOLUME_MOVES)

    def must_check(self, name: str, program: Program) -> bool:
        """Whether some host has not checked yet if it can run this program."""
        candidates = (self._candidate(node, name, program) for node in self._by_node)
        return any(code_of(refusal(program, host)) is Code.UNCHECKED for host in candidates)

    def refusals(self, name: str, program: Program) -> list[Reason]:
        """The reasons of the hosts that have checked this program, and cannot run it."""
        replies = (worker.answers.of for _, worker in self._by_node.values())
        fits = (each.get((name, program.version)) for each in replies)
        return [fit.reason for fit in fits if fit is not None and is_refusal(fit.reason)]

    def answers(self, name: str, program: Program) -> dict[NodeId, Reason]:
        """Why each host that may get this program cannot run it, by its own check; "" if it can."""
        hosts = (self._candidate(node, name, program) for node in self._by_node)
        return {
            host.node: say(Code.UNCHECKED) if host.fit is None else host.fit
            for host in hosts
            if not excluded(program, host)
        }

    def __contains__(self, node: str) -> bool:
        """Whether this node has a worker that may get instances."""
        return NodeId(node) in self._by_node

    def may_get(self, node: NodeId, name: str, program: Program) -> bool:
        """Whether this host can get an instance of this program, or has not checked yet."""
        data = self._by_node[node][1].data.get(name)
        if program.data is not None and not (data and data.mark.term):
            return False  # all its data would have to go there first
        host = self._candidate(node, name, program)
        reason = host.ports.why_not or refusal(program, host)
        return not reason or code_of(reason) is Code.UNCHECKED

    def strays(self, name: str, program: Program) -> list[str]:
        """The hosts where this program's unit runs without the cluster."""
        return strays([self._candidate(node, name, program) for node in self._by_node])

    def unwanted(self, program: Program, *, but: str = "", name: str = "") -> list[Choice] | None:
        """Why an operator excludes this program from every host. None if a host is left where it
        may run. `but`: a node that does not count. What the hosts themselves lack does not matter
        here. With the program's `name`, the ports of other services exclude it, too."""
        choices = []
        for node in self._by_node:
            if node == but:
                continue
            host = self._candidate(node, name, program)
            taken = host.ports.why_not if is_refusal(host.ports.why_not) else ""
            reason = excluded(program, host) or taken
            if not reason:
                return None
            choices.append(Choice(node, self.name(node), reason, 0.0))
        return choices

    def why_not_here(self, name: str, program: Program, node: str) -> Reason:
        """Why an instance should not stay on this node, although it runs there; "" if it should."""
        if NodeId(node) not in self._by_node:
            return ""
        host = self._candidate(NodeId(node), name, program)
        if reason := excluded(program, host):
            return reason
        if program.task.address and (reason := self._lost_link(NodeId(node), name)):
            return reason
        must_leave = is_address(program.task) or self.disk_error(node, name)
        return (host.fit or "") if must_leave else ""

    def _lost_link(self, node: NodeId, name: str) -> Reason:
        states = self._by_node[node][1].states.values()
        problems = (state.problem_reason for state in states if state.name == name)
        return next((each for each in problems if code_of(each) is Code.NO_LINK), "")

    def disk_error(self, node: str, name: str) -> str:
        """Why the disk with this program's volume has failed on this host; "" if it has not."""
        entry = self._by_node.get(NodeId(node))
        data = entry[1].data.get(name) if entry is not None else None
        return data.disk_error if data is not None else ""

    def _candidate(
        self,
        node: NodeId,
        name: str,
        program: Program,
        *,
        has_one_less: bool = False,
        asked: float | None = None,
    ) -> CandidateHost:
        worker = self._by_node[node][1]
        renew = worker.renew
        fit = worker.answers.of.get((name, program.version))
        if fit is not None and asked not in (None, fit.asked):
            fit = None
        if fit is not None and fit.is_unresolved and not is_unresolved(program.task):
            fit = None
        if fit is not None and is_too_new(program, renew.known_version):
            fit = Fit(name, program.version, "its muster-worker is older: restart it")
        elif fit is not None and not renew.knows(features.DIGESTS) and is_unresolved(program.task):
            pulling = say(Code.PULLING)  # it has checked only the tags
            fit = Fit(name, program.version, pulling.text, cause=pulling.cause)

        def refusal_of(other: str, record: Program) -> Reason:
            return refusal(record, self._candidate(node, other, record))

        drained = self.is_drained(node)
        if drained and is_proxy(program) and self._entries.has_clients(node):
            # The other programs need their database until they have left.
            drained = renew.is_leaving and not self.instances_by_program[name, node]

        reason = None if fit is None else fit.reason or self._entries.fit(name, node, refusal_of)
        return CandidateHost(
            node=node,
            name=self.name(node),
            load=self._loads[node],
            labels=renew.facts.labels,
            instances=self._weights[node] - has_one_less,
            siblings=self.instances_by_program[name, node] - has_one_less,
            fit=reason,
            runs_unit=fit is not None and fit.runs_unit,
            is_drained=drained,
            has_capacity=has_one_less or self.has_capacity(node, name),
            gpus=len(renew.facts.gpus),
            ports=self.ports.conflict(name, node),
        )

    def loads(self) -> dict[NodeId, HostLoad]:
        """The newest load of each host that takes instances."""
        return {
            node: worker.renew.load
            for node, (_, worker) in self._by_node.items()
            if not self.is_drained(node)
        }

    def effective_loads(self, loads: Mapping[NodeId, HostLoad]) -> Mapping[NodeId, HostLoad]:
        """The loads that the strategy uses: none, except with `weighted`."""
        return loads if self._strategy == "weighted" else dict.fromkeys(loads, HostLoad())

    def drains(self, node: str) -> bool:
        """`is_drained` for any node: False if it has no worker."""
        return NodeId(node) in self._by_node and self.is_drained(NodeId(node))

    def is_drained(self, node: NodeId) -> bool:
        """Whether this node's host is drained, or its worker is about to end."""
        return is_drained(self._by_node[node][1], self._drains)
