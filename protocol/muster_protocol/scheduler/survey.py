"""The hosts and instances, from the store's records and the workers' reports together."""

from __future__ import annotations

from collections.abc import Container, Mapping

from muster_protocol.programs.exchange import InstanceState, Phase
from muster_protocol.scheduler.capacity import MemoryHistory
from muster_protocol.scheduler.entries import Entries
from muster_protocol.scheduler.held import HeldInstances
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.outcome import Outcome
from muster_protocol.scheduler.placement import Strategy
from muster_protocol.scheduler.port_usage import PortUsage, StoredPorts
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker, WorkerSessions
from muster_protocol.types import NodeId


class Survey:
    """The facts that decisions, orders and overviews share. Its methods only fill caches."""

    def __init__(self, sessions: WorkerSessions, strategy: Strategy) -> None:
        self.sessions = sessions
        self.memory = MemoryHistory()
        self._strategy = strategy
        self._held = HeldInstances(StoredPrograms())
        self._ports = StoredPorts(StoredPrograms())

    def refusal_facts(self, stored: StoredPrograms) -> tuple[object, ...]:
        """The programs, the drains and the hosts' answers: all that decides whether a host can run
        a program. While this is equal, a refusal still holds."""
        fits = [worker.renew.fits for worker in self.open_workers(stored).values()]
        return stored.programs, stored.drains, fits

    def held_in(self, stored: StoredPrograms) -> HeldInstances:
        held = self._held
        if held.allocations is not stored.allocations or held.programs is not stored.programs:
            self._held = HeldInstances(stored)
        return self._held

    def open_workers(self, stored: StoredPrograms) -> Mapping[str, ReportedWorker]:
        """The workers that may get instances, by session. The first renewal of a session may come
        after an earlier leader has closed it. Only a worker that lives renews again. What is
        evicted from a hanging disk must not return to it."""
        return {
            session: worker
            for session, worker in self.sessions.workers.items()
            if session in stored.sessions
            and not worker.renew.is_new
            and self.sessions.may_answer(session)
            and session not in self.sessions.silent
            and not (
                worker.renew.is_disk_hanging and stored.sessions[session].record.eviction.number
            )
        }

    def hosts(
        self,
        stored: StoredPrograms,
        names: Mapping[NodeId, str],
        outcome: Outcome,
        pending: StoredPrograms | None = None,
    ) -> Hosts:
        """`pending`: the programs for which hosts are evaluated, if not all."""
        allocations = (pending or stored).allocations
        if not self._ports.is_of(stored):
            self._ports = StoredPorts(stored)
        return Hosts(
            workers=self.open_workers(stored),
            counts=self.held_in(stored).by_node,
            allocations=((name, entry.record) for (name, _), entry in allocations.items()),
            drains=stored.drains,
            names=names,
            strategy=self._strategy,
            turns=self.held_in(stored).turns,
            memory=lambda: self.memory.now(stored.programs, stored.allocations),
            classes=self.held_in(stored).classes,
            gpus=self.held_in(stored).gpus,
            ports=PortUsage(self._ports, outcome.port_targets),
            entries=Entries(stored),
        )

    def states(
        self, stored: StoredPrograms, evicted: Container[int] = ()
    ) -> Mapping[tuple[str, int], InstanceState]:
        """The workers' reports about these instances, by session and epoch. A session that is about
        to be closed counts, too: the last renewal of a worker reports how its instances have
        ended. `evicted`: the epochs whose end the keepers have reported."""
        states = {}
        for instance, entry in stored.allocations.items():
            session = entry.record.session
            epoch = entry.revision
            worker = self.sessions.workers.get(session) if session in stored.sessions else None
            state = worker.states.get(epoch) if worker is not None else None
            if epoch in evicted and (state is None or state.phase is not Phase.ENDED):
                age_s = state.age_s if state is not None else 0.0
                state = InstanceState(*instance, epoch, Phase.ENDED, age_s, was_asked_to_stop=True)
            if state is not None:
                states[session, epoch] = state
        return states
