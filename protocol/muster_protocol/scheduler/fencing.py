"""The unresponsive hosts to fence (STONITH) before a program with `fence` starts elsewhere.

A lease ends the programs of a host that lives. A host that hangs cannot count: what it was about to
write may reach a shared disk minutes later. So such a program waits until its old host is off.

**Only an expired session counts.** `Allocation.unfenced` names the session that holds such an
instance. It stays when the session expires, until that host is off. A worker that ended gracefully
has no instances left. Neither has a host whose next worker has seen the end of that session. Any
other worker with its id may be a clone's, and proves nothing.

**The result is stored** at `fences/NODE`, with the session. So the next leader knows it, and one
run of the command is enough for all programs of that host. A leader that loses its leadership while
the command runs cannot store the result, and the next one runs the command again.

**Nobody is fenced for nothing.** The command runs only while an instance could start elsewhere at
once, and never before the ordinary timeout, also with fast failover. A program that was removed
keeps its `Allocation.unfenced`, because a new one of the same name may use the same disk.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Mapping
from typing import Final

import msgspec

from muster_protocol.programs.failover import FAST_TIMEOUT_S
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import Allocation, Fence, Program, StoredRecord
from muster_protocol.programs.wording import say
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S
from muster_protocol.types import NodeId

RETRY_INTERVAL_S: Final = 30.0
"""The time between a failed attempt and its retry."""


class UnresponsiveHost(msgspec.Struct, frozen=True):
    """A host that has to be fenced. `programs`: those that wait for it."""

    node: NodeId
    session: str
    programs: tuple[str, ...]


class Fencing(msgspec.Struct, eq=False):
    """The unresponsive hosts, as one decision of the leader sees them.

    `present`: the nodes with a session that is no clone's. `left`: sessions that have ended
    gracefully. `name`: of a node."""

    fences: Mapping[str, StoredRecord[Fence]]
    present: Container[str]
    left: Container[str]
    name: Callable[[str], str]
    due: dict[str, UnresponsiveHost] = {}
    """The hosts for which programs wait, by node."""
    _lost_at: dict[str, float] = {}
    """When each of them has lost its instances, by the wall clock."""

    def overdue(self, timeouts: Mapping[str, float], wall: float) -> dict[str, UnresponsiveHost]:
        """Those of `due` that have been silent for the ordinary timeout. After a short outage or a
        crash of its daemon, a healthy host needs seconds to report that its session is over.
        `timeouts`: as in `WorkerSessions`. An earlier leader may have used the fast one."""
        return {
            node: host
            for node, host in self.due.items()
            if abs(wall - self._lost_at[node]) + timeouts.get(node, FAST_TIMEOUT_S)
            >= EXPIRY_TIMEOUT_S
        }

    def is_off(self, allocation: Allocation) -> bool:
        """Nothing of the unresponsive session can still run."""
        last = self._last(allocation)
        has_left = allocation.node in self.present or allocation.unfenced in self.left
        return has_left or (last is not None and not last.why)

    def marked(self, program: Program, allocation: Allocation, session: str) -> Allocation:
        """This allocation with the session that may have to be fenced, if its program asks for
        fencing. `session`: the one that gets the instance, or was lost with it; "" after a reported
        end."""
        return msgspec.structs.replace(allocation, unfenced=session if program.fence else "")

    def is_resolved(self, program: Program, allocation: Allocation) -> bool:
        """Whether a free instance still names a session that needs no fencing any more."""
        return bool(allocation.unfenced) and (not program.fence or self.is_off(allocation))

    def retained(self, allocation: Allocation) -> Allocation | None:
        """The part of a removed instance's allocation that has to stay; None if there is none."""
        if not allocation.unfenced or self.is_off(allocation):
            return None
        return Allocation(node=allocation.node, unfenced=allocation.unfenced)

    def wait(self, program: str, allocation: Allocation) -> Reason:
        """Have the host of this instance fenced. Returns the reason for which the instance
        waits."""
        host = self.due.get(
            allocation.node, UnresponsiveHost(NodeId(allocation.node), allocation.unfenced, ())
        )
        programs = tuple(dict.fromkeys((*host.programs, program)))
        self.due[allocation.node] = msgspec.structs.replace(host, programs=programs)
        self._lost_at[allocation.node] = allocation.ended.wall if allocation.ended else 0.0
        name = self.name(allocation.node)
        last = self._last(allocation)
        if last is None:
            return say(Code.FENCING, host=name)
        return Plain(f"{name} is unresponsive, and could not be fenced: {last.why}")

    def _last(self, allocation: Allocation) -> Fence | None:
        """The newest attempt to fence this session."""
        entry = self.fences.get(allocation.node)
        return entry.record if entry and entry.record.session == allocation.unfenced else None


def to_try(
    due: Mapping[str, UnresponsiveHost], fences: Mapping[str, StoredRecord[Fence]], wall: float
) -> Iterator[UnresponsiveHost]:
    """The hosts for which the command should run now. A failed attempt is retried after a delay."""
    for node, host in due.items():
        last = fences[node].record if node in fences else None
        is_same = last is not None and last.session == host.session
        if last is None or not is_same or not 0 <= wall - last.wall < RETRY_INTERVAL_S:
            yield host
