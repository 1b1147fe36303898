"""An address and port get a new meaning only when no list of backends or names has them any more.

The leader remembers the endpoints of each holder's acknowledged and later lists
(`programs.listings`). While one of them leads there, it assigns neither another program nor a gated
start, whose writes a rollback would discard. Other starts never wait.

**An ingress** is a holder until its instance has ended, which it does with its lease. If it is
silent while its worker renews, it is restarted. Under an older worker it is no holder: its lists
expire, and starts keep `backends.start_delay_s`.

**A new leader** does not know the lists of its predecessors. So each routed port is stored before a
list has it, and until no holder has it. The leader assumes that an ingress has these ports on all
hosts, until that acknowledges one of its own lists.

**DNS** asks seldom, so the replies to a worker's renewals say when its daemon has to. A dead daemon
gives no answers, but its session may stay open for ever. So DNS holds a start back for at most
`NAMES_TIMEOUT_S`. A new leader asks all daemons at once, and waits for those that respond.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs import fronts, ingress
from muster_protocol.programs.exchange import RENEW_INTERVAL_S, Phase
from muster_protocol.programs.host_ports import announced_ports, claimed_ports, parsed
from muster_protocol.programs.listings import LISTED, Receipt, Stamp
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import Program
from muster_protocol.programs.routes import routed_address, routed_port
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.overview import NamedProgram, RouteView
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import WorkerSessions
from muster_protocol.store.commands import Delete, Put
from muster_protocol.types import NodeId

INGRESS_TIMEOUT_S: Final = 10.0
"""An ingress asks four times a second. Only the time in which its worker renews counts."""

SILENT_AFTER_S: Final = 3.0
"""An ingress that has not asked for so long is unlikely to acknowledge soon."""

NAMES_TIMEOUT_S: Final = 10.0
"""By then, the daemon of even an idle worker has been asked, and the TTL has passed."""

ANY_HOST: Final = ""


class Endpoint(NamedTuple):
    """A list leads the clients of `program` to this port: of the floating `address`, or else of
    the `node`. Port 0 stands for a name in DNS."""

    program: str
    address: str
    port: int
    node: str = ANY_HOST

    @property
    def as_stored(self) -> Endpoint:
        return Endpoint(self.program, self.address, self.port)


class _RouteList:
    """The endpoints of a list that many fronts get."""

    def __init__(self, views: tuple[RouteView, ...]) -> None:
        self.views = views
        self.endpoints = [Endpoint(v.program, v.address, v.port, n) for v in views for n in v.nodes]
        self.as_stored = frozenset(each.as_stored for each in self.endpoints)


class _Holder:
    """The endpoints to which one holder may still send clients."""

    def __init__(self, session: str, node: str, now: float) -> None:
        self.session = session
        self.node = NodeId(node)
        self.is_known = False
        """It has no list of a former leader."""
        self._acknowledged = 0
        self.asked_at = now
        self.awaited_since = math.inf
        """For DNS: since when a start waits for its next acknowledgement."""
        self.renewal = 0, now
        """For an ingress: the number of its worker's newest renewal, and when that came."""
        self.silent_s = 0.0
        self.places = collections.defaultdict[str, dict[Endpoint, int]](dict)
        """By address or node: the endpoints, each with the counter of the last list that had it."""

    def add(self, endpoints: Iterable[Endpoint], counter: int) -> None:
        for each in endpoints:
            self.places[each.address or each.node][each] = counter

    def acknowledge(self, counter: int) -> None:
        if counter <= self._acknowledged:
            return
        self._acknowledged = counter
        self.is_known = True
        self.awaited_since = math.inf
        for place, listed in self.places.items():
            self.places[place] = {each: last for each, last in listed.items() if last >= counter}

    def at(self, *places: str) -> Iterator[Endpoint]:
        return (each for place in places for each in self.places.get(place, ()))


class ListHolders:
    """The holders that one leader knows, in one term."""

    def __init__(
        self, sessions: WorkerSessions, cluster_version: Callable[[], int], *, term: int, now: float
    ) -> None:
        self.overdue: dict[int, None] = {}
        """The epochs of the instances of the ingress that have to restart."""
        self._sessions = sessions
        self._cluster_version = cluster_version
        self._author = term, now
        self._counter = 0
        self._first_revision = math.inf
        """An ingress with a later epoch has got all its lists from this object."""
        self._fronts: dict[int, _Holder] = {}
        self._name_servers: dict[str, _Holder] = {}
        self._stored = StoredPrograms()
        self._names: Mapping[NodeId, str] = {}
        self._now = now
        self._declared: frozenset[Endpoint] = frozenset()
        self._recorded: frozenset[Endpoint] = frozenset()
        self._retiring: frozenset[Endpoint] = frozenset()
        """The newest decision takes these out of the store."""
        self._list = _RouteList(())

    # --- lists ------------------------------------------------------------------------------

    def stamp_routes(
        self, receipt: Receipt, views: tuple[RouteView, ...], stored: StoredPrograms, now: float
    ) -> Stamp | None:
        """Record a list that leaves for an ingress. None if that list has to expire."""
        self._read(stored, now)
        front = self._fronts.get(receipt.holder) if isinstance(receipt.holder, int) else None
        if front is None:
            return None
        if views is not self._list.views:
            self._list = _RouteList(views)
        stamp = self._stamp(front, receipt, self._list.endpoints, now)
        is_recorded = self._list.as_stored <= self._recorded - self._retiring
        is_heard = front.session in self._sessions.workers or receipt.acknowledged is not None
        return stamp if is_recorded and is_heard and not self._is_old(front) else None

    def stamp_names(
        self,
        receipt: Receipt,
        programs: Mapping[str, NamedProgram],
        stored: StoredPrograms,
        now: float,
    ) -> Stamp | None:
        """Record a list that leaves for a DNS server. None if that list has to expire."""
        self._read(stored, now)
        session = str(receipt.holder)
        if session not in self._stored.sessions:
            return None
        if session not in self._name_servers:
            server = _Holder(session, stored.sessions[session].record.node, now)
            server.add((Endpoint(name, "", 0) for name in programs), 0)
            self._name_servers[session] = server
        return self._stamp(self._name_servers[session], receipt, _of_names(programs), now)

    def _stamp(
        self, holder: _Holder, receipt: Receipt, endpoints: Iterable[Endpoint], now: float
    ) -> Stamp:
        last = receipt.acknowledged
        if last is not None and (last.term, last.began) == self._author:
            holder.acknowledge(last.counter)
        self._counter += 1
        holder.add(endpoints, self._counter)
        holder.asked_at = now
        holder.silent_s = 0.0
        return Stamp(*self._author, self._counter, self._stored.revision)

    def wants_names(self, session: str) -> bool:
        """Whether the daemon of this worker should fetch the names, and acknowledge them."""
        server = self._name_servers.get(session)
        if server is None:
            return bool(self._stored.programs)
        return not server.is_known or server.awaited_since < math.inf

    def awaits_names(self, session: str) -> bool:
        """Whether a start waits for the DNS server beside this worker."""
        server = self._name_servers.get(session)
        return server is not None and 0 <= self._now - server.awaited_since < NAMES_TIMEOUT_S

    # --- decisions --------------------------------------------------------------------------

    def update(
        self, stored: StoredPrograms, names: Mapping[NodeId, str], now: float
    ) -> list[PlannedChange]:
        """Begin a decision. Returns the changes of the stored ports."""
        self._read(stored, now)
        self._names = names
        self._now = now
        self.overdue = {
            epoch: None
            for epoch, front in self._fronts.items()
            if epoch in self.overdue or self._count_silence(epoch, front) >= INGRESS_TIMEOUT_S
        }
        if self.overdue:
            self._sessions.changed |= dict.fromkeys((ingress.NAME, ingress.FRONT))
        self._retiring = self._recorded - self._declared
        for front in self._fronts.values() if self._retiring else ():
            self._retiring -= {each.as_stored for each in front.at(*front.places)}
        changed = (self._declared - self._recorded) | self._retiring
        return _changes(changed, self._recorded ^ changed, stored) if changed else []

    @property
    def knows_all_lists(self) -> bool:
        """Whether there is an ingress, and none of its instances relies on the delay of starts."""
        holders = self._fronts.values()
        return bool(holders) and all(each.is_known and not self._is_old(each) for each in holders)

    def why_not_start(self, name: str, program: Program, node: str, *, is_gated: bool) -> Reason:
        """Why this version may not get its ports and its address on this node; "" if it may."""
        if not (self._fronts or self._name_servers):
            return ""
        declared = parsed((*claimed_ports(program), *announced_ports(program)))
        ports = [each.outside for each in declared if each.protocol == "tcp"]
        address = _address(program)
        if not (ports or address or is_gated):
            return ""

        def misleads(endpoint: Endpoint) -> bool:
            if endpoint.program == name:
                return is_gated
            takes_address = bool(endpoint.address) and not self._is_still_true(endpoint)
            return takes_address or any(endpoint.port in each for each in ports)

        places = dict.fromkeys((ANY_HOST, node, address))
        reason: Reason = ""
        for server in self._name_servers.values():
            if any(misleads(each) and not self._is_still_true(each) for each in server.at(*places)):
                server.awaited_since = min(server.awaited_since, self._now)
                if self._now - server.awaited_since < NAMES_TIMEOUT_S:
                    reason = self._reason("DNS", server)
        for front in self._fronts.values():
            if not self._is_old(front) and any(map(misleads, front.at(*places))):
                return self._reason("the ingress", front)
        return reason

    def why_not_withdraw(self, name: str) -> Reason:
        """Why a program should not stop for a gated start or an eviction: a silent ingress would
        not learn of its next instance. "" if there is no such ingress."""
        for front in self._fronts.values():
            is_silent = self._now - front.asked_at >= SILENT_AFTER_S and not self._is_old(front)
            if is_silent and any(each.program == name for each in front.at(*front.places)):
                return self._reason("the ingress", front)
        return ""

    def why_not_move(self, name: str) -> Reason:
        """Why a program should keep its host and port: an ingress sends its clients there, and may
        not learn of a change. "" if there is no such ingress."""
        for front in self._fronts.values():
            is_current = front.is_known and self._now - front.asked_at < SILENT_AFTER_S
            if is_current or self._is_old(front):
                continue
            if any(each.program == name and not each.address for each in front.at(*front.places)):
                return self._reason("the ingress", front)
        return ""

    def _reason(self, what: str, holder: _Holder) -> Reason:
        host = self._names.get(holder.node, holder.node[:8])
        return say(Code.STILL_LISTED, holder=what, host=host)

    def _is_still_true(self, endpoint: Endpoint) -> bool:
        """Whether its program keeps this address, or this announced port. Programs can share
        both, and then no later list drops the endpoint."""
        entry = self._stored.programs.get(endpoint.program)
        if entry is None:
            return False
        if endpoint.address:
            return endpoint.address == _address(entry.record)
        return endpoint.port in entry.record.ports.values() and any(
            name == endpoint.program and each.record.session and each.record.node == endpoint.node
            for (name, _), each in self._stored.allocations.items()
        )

    def _is_old(self, front: _Holder) -> bool:
        worker = self._sessions.workers.get(front.session)
        return worker is not None and not worker.renew.knows(features.HELD_LISTS)

    def _count_silence(self, epoch: int, front: _Holder) -> float:
        """For how long a running ingress has not asked, although its worker reached this leader."""
        worker = self._sessions.workers.get(front.session)
        number, since = front.renewal
        if worker is not None and worker.renew.number != number and not self._is_old(front):
            front.renewal = worker.renew.number, self._now
            if (state := worker.states.get(epoch)) is not None and state.phase is Phase.RUNNING:
                front.silent_s += min(self._now - since, RENEW_INTERVAL_S)
        return front.silent_s

    def _read(self, stored: StoredPrograms, now: float) -> None:
        """Follow the store. Until the cluster has the feature, this object sees an empty one."""
        before = self._stored
        if stored is before or not features.HELD_LISTS.in_cluster(self._cluster_version()):
            return
        self._stored = stored
        self._first_revision = min(self._first_revision, stored.revision)
        if stored.programs is not before.programs:
            self._declared = frozenset(_of_routes(stored))
        if stored.listed is not before.listed:
            listed = stored.listed.items()
            self._recorded = frozenset(Endpoint(n, *each) for n, x in listed for each in x.record)
        servers = self._name_servers.items()
        self._name_servers = {key: each for key, each in servers if key in stored.sessions}
        self._fronts = dict(self._open_fronts(now))

    def _open_fronts(self, now: float) -> Iterator[tuple[int, _Holder]]:
        """The instances of the ingress, by epoch. They may outlive its declaration."""
        for (name, _), entry in self._stored.allocations.items():
            allocation = entry.record
            is_open = allocation.session in self._stored.sessions
            if not (is_open and fronts.serves_routes(name, allocation)):
                continue
            program = self._stored.programs.get(name)
            is_current = program is not None and program.record.version == allocation.version
            if program and is_current and not ingress.is_ingress(program.record.task):
                continue  # a user's own program has this name
            front = self._fronts.get(entry.revision)
            if front is None:
                front = _Holder(allocation.session, allocation.node, now)
                front.is_known = entry.revision > self._first_revision
                front.add(() if front.is_known else sorted(self._recorded), 0)
            yield entry.revision, front


def _address(program: Program) -> str:
    return program.task.address.partition("/")[0]


def _of_routes(stored: StoredPrograms) -> Iterator[Endpoint]:
    for name, entry in stored.programs.items() if ingress.NAME in stored.programs else ():
        program = entry.record
        for route in program.routes:
            yield Endpoint(name, routed_address(program, route), routed_port(program, route))


def _of_names(programs: Mapping[str, NamedProgram]) -> Iterator[Endpoint]:
    for name, program in programs.items():
        if program.address:
            yield Endpoint(name, program.address, 0)
        else:
            ports = 0, *program.ports.values()
            yield from (Endpoint(name, "", port, node) for node in program.nodes for port in ports)


def _changes(
    changed: Iterable[Endpoint], wanted: Iterable[Endpoint], stored: StoredPrograms
) -> list[PlannedChange]:
    """Store the `wanted` endpoints of the programs that have a `changed` one."""
    ports: dict[str, list[tuple[str, int]]] = {each.program: [] for each in sorted(changed)}
    for each in sorted(wanted):
        if each.program in ports:
            ports[each.program].append((each.address, each.port))
    changes = []
    for name, listed in ports.items():
        revision = stored.listed[name].revision if name in stored.listed else 0
        put = Put(LISTED + name, encode(listed), revision)
        changes.append(PlannedChange(put if listed else Delete(LISTED + name, revision)))
    return changes
