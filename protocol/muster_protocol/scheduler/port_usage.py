"""Ports as a resource of each host.

A host gets no instance that could not bind a port there. Ports only restrict where an instance
starts: none has to leave its host because of them. A port is in use

* by an allocation, until its end is stored. It has the ports of the version that it runs.
* by a service between two runs, on its last host. Otherwise a program that waits for the port would
  take it during a restart. Of two such services, the one that ran there last has it.
* by an instance that is on its way to the host. Otherwise two would stop for one free port.

A command binds its announced port by itself, perhaps on one address only, or with SO_REUSEPORT. So
that port certainly collides only with a claim on all addresses. In the other cases the host comes
last, but is not refused: such programs may have shared a host for years.
"""

from __future__ import annotations

import collections
import functools
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

import msgspec

from muster_protocol.programs.host_ports import announced_ports, claimed_ports, parsed
from muster_protocol.programs.ports import Published
from muster_protocol.programs.reasons import Code, Reason, code_of
from muster_protocol.programs.records import Allocation, Program
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.held import is_superseded
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms

BLOCK_PORTS: Final = 16
"""The index has an entry for each block of so many ports, so that a wide range needs few."""


class PortUse(msgspec.Struct, frozen=True):
    """The program `name` uses a port. `is_ending`: it will free the port without an operator.
    `ended_wall`: for a service between two runs, when the last one ended."""

    name: str
    port: Published
    is_claimed: bool = True
    is_ending: bool = False
    ended_wall: float = math.inf

    def excludes(self, other: PortUse) -> bool:
        """Whether two uses of the same port certainly collide."""
        claims = [each.port for each in (self, other) if each.is_claimed]
        return len(claims) == 2 or any(port.is_wildcard for port in claims)


class PortConflict(msgspec.Struct, frozen=True):
    """`why_not`: why a host cannot get an instance. `is_possible`: ports may collide there."""

    why_not: Reason = ""
    is_possible: bool = False


def lacks_port(reason: Reason) -> bool:
    """Whether only a port keeps a program from a host. That host can still store its volume."""
    return code_of(reason) in (Code.PORT_TAKEN, Code.PORT_BUSY)


def _uses(name: str, program: Program) -> list[PortUse]:
    return [
        PortUse(name, port, is_claimed, is_ending=program.task.once or not program.is_wanted)
        for texts, is_claimed in ((claimed_ports(program), True), (announced_ports(program), False))
        for port in parsed(texts)
    ]


class _Index:
    """Finds the uses of a port. Comparing all pairs of 1,000 programs would stall the leader."""

    def __init__(self) -> None:
        self._blocks = collections.defaultdict[int, list[PortUse]](list)

    def add(self, uses: Iterable[PortUse]) -> None:
        for use in uses:
            for block in _blocks(use.port):
                self._blocks[block].append(use)

    def uses_of(self, port: Published) -> list[PortUse]:
        near = dict.fromkeys(use for block in _blocks(port) for use in self._blocks.get(block, ()))
        return [use for use in near if port.common_ports(use.port)]


def _blocks(port: Published) -> range:
    return range(port.outside[0] // BLOCK_PORTS, port.outside[-1] // BLOCK_PORTS + 1)


class StoredPorts:
    """The ports of all allocations. It caches, and is valid while these records stay the same."""

    def __init__(self, stored: StoredPrograms) -> None:
        self._stored = stored
        self.wanted = functools.cache(self._wanted)
        self.overlaps = functools.cache(self._overlaps)

    def is_of(self, stored: StoredPrograms) -> bool:
        own = self._stored
        return own.allocations is stored.allocations and own.programs is stored.programs

    def _wanted(self, name: str) -> list[PortUse]:
        """The ports of a program's newest version."""
        entry = self._stored.programs.get(name)
        return _uses(name, entry.record) if entry is not None else []

    def _overlaps(self, name: str, node: str) -> list[tuple[PortUse, PortUse]]:
        """The wanted ports of a program, each with another program's use of it on this node."""
        pairs = []
        for own in self.wanted(name):
            same = self._by_node[node].uses_of(own.port)
            since = max((each.ended_wall for each in same if each.name == name), default=-math.inf)
            others = (each for each in same if each.name != name)
            # Two services that ended at the same time must not block each other.
            pairs += [(own, x) for x in others if x.ended_wall > since or math.isinf(x.ended_wall)]
        return pairs

    @functools.cached_property
    def _by_node(self) -> Mapping[str, _Index]:
        uses = collections.defaultdict[str, _Index](_Index)
        for (name, _), entry in self._stored.allocations.items():
            uses[entry.record.node].add(self._of_allocation(name, entry.record))
        return uses

    def _of_allocation(self, name: str, allocation: Allocation) -> Iterator[PortUse]:
        wanted = self.wanted(name)
        lasting = [each.port for each in wanted if not each.is_ending]
        for use in self._of_version(name, allocation):
            is_ending = not any(map(use.port.common_ports, lasting))
            if allocation.session:
                yield PortUse(name, use.port, use.is_claimed, is_ending)
            elif allocation.ended and not (is_ending or allocation.has_given_up):
                yield PortUse(name, use.port, use.is_claimed, ended_wall=allocation.ended.wall)

    def _of_version(self, name: str, allocation: Allocation) -> list[PortUse]:
        """The ports of the version that an instance runs. An earlier release has not stored them,
        but its outdated instances nearly always run the good version."""
        entry = self._stored.programs.get(name)
        if entry is not None and entry.record.version == allocation.version:
            return self.wanted(name)
        if allocation.ports or entry is None:
            announced = [each for each in self.wanted(name) if not each.is_claimed]
            return [*(PortUse(name, port) for port in parsed(allocation.ports)), *announced]
        rollout = self._stored.rollout(name)
        if rollout and rollout.good and is_superseded(allocation, entry.record, rollout):
            return _uses(name, rollout.good)
        return self.wanted(name)


class PortUsage:
    """The ports of all hosts, as one decision sees them."""

    def __init__(
        self, stored: StoredPorts | None = None, targets: Mapping[InstanceKey, str] = {}
    ) -> None:
        self._stored = stored or StoredPorts(StoredPrograms())
        self.targets: dict[InstanceKey, str] = {}
        """The nodes to which instances with ports are on their way."""
        self._reserved = collections.defaultdict[str, _Index](_Index)
        for instance, node in targets.items():
            self.reserve(instance, node)

    def reserve(self, instance: InstanceKey, node: str) -> None:
        """Keep the ports of this node for an instance. An earlier target of it is free again in the
        next decision."""
        if wanted := self._stored.wanted(instance[0]):
            self._reserved[node].add(wanted)
            self.targets[instance] = node

    def conflict(self, name: str, node: str) -> PortConflict:
        """The port conflict that the newest version of a program would have on this node."""
        wanted = self._stored.wanted(name)
        if not wanted:
            return PortConflict()
        pairs = self._stored.overlaps(name, node) + [
            (own, use)
            for own in wanted
            for use in self._reserved[node].uses_of(own.port)
            if use.name != name
        ]
        certain = [(own, use) for own, use in pairs if own.excludes(use)]
        if not certain:
            return PortConflict(is_possible=bool(pairs))
        own, use = min(certain, key=lambda pair: pair[1].is_ending)
        port = f"{own.port.common_ports(use.port)[0]}/{own.port.protocol}"
        code = Code.PORT_BUSY if use.is_ending else Code.PORT_TAKEN
        return PortConflict(say(code, port=port, program=use.name), is_possible=not use.is_ending)
