"""The leader's replies to users' questions, from the outcome of its newest decision.

A question decides nothing. It may only ask the hosts for a check, an image or a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

import msgspec

from muster_protocol.base import features
from muster_protocol.programs.listings import Receipt
from muster_protocol.programs.records import STATES, Allocation
from muster_protocol.scheduler.backends import only_routed, proxies_of, route_views, serving_fronts
from muster_protocol.scheduler.checks import Checks
from muster_protocol.scheduler.host_notes import (
    no_host_notes,
    no_other_host_notes,
    no_spare_notes,
    pulling_hosts,
)
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.images import Images
from muster_protocol.scheduler.list_holders import ListHolders
from muster_protocol.scheduler.member_runs import job_views
from muster_protocol.scheduler.names import named_programs
from muster_protocol.scheduler.outcome import Outcome
from muster_protocol.scheduler.overview import (
    ChoiceView,
    DrainView,
    HostView,
    InstanceView,
    LeaseView,
    NamedProgram,
    Overview,
    OverviewRequest,
    RouteView,
    instances_of,
)
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.rebalancing import Rebalancing
from muster_protocol.scheduler.replicas import Replicas
from muster_protocol.scheduler.starting_hosts import StartingHosts
from muster_protocol.scheduler.stored import StoredPrograms
from muster_protocol.scheduler.survey import Survey
from muster_protocol.scheduler.trials import Trials
from muster_protocol.types import NodeId

SHARED_LIST_S: Final = 0.1
"""Each front asks four times a second. They share a list for so long, unless a decision or a
record changes."""


class _SharedList(NamedTuple):
    until: float
    outcome: Outcome
    records: object
    overview: Overview


class Overviews(msgspec.Struct):
    """Writes the overviews of one leader."""

    survey: Survey
    checks: Checks
    images: Images
    lists: ListHolders
    replicas: Replicas
    trials: Trials
    rebalancing: Rebalancing
    starting: StartingHosts
    _shared: _SharedList | None = None

    def answer(
        self,
        ask: OverviewRequest,
        stored: StoredPrograms,
        names: Mapping[NodeId, str],
        outcome: Outcome,
        *,
        now: float,
        count: Callable[[str], int],
    ) -> Overview:
        """`stored` may be newer than `outcome`."""
        if ask.names:
            named = self._named_programs(stored, outcome)
            stamp = self.lists.stamp_names(ask.receipt, named, stored, now) if ask.receipt else None
            return Overview(is_leader=True, names=named, stamp=stamp)
        if ask.routes:
            return self._for_ingress(ask.receipt, stored, outcome, now)
        hosts = self.survey.hosts(stored, names, outcome)
        self.replicas.request_snapshot(ask.sync, stored, verify=ask.verify)
        replicas = self.replicas.for_query(stored, hosts)
        choices = self._explain(ask.explain, stored, hosts, replicas, now)
        states = self.survey.states(stored)
        # If a program, a drain or a host's reply has changed since the newest decision, what that
        # decision found about refused instances may be wrong by now.
        is_current = self.survey.refusal_facts(stored) == outcome.refused_on
        is_complete = self.survey.sessions.has_heard_all(stored.sessions)
        refused = outcome.refused if is_current and is_complete else ()
        notes = outcome.notes
        if is_complete:  # a new leader waits
            no_other_host = no_other_host_notes(stored, hosts) if len(names) > 1 else {}
            no_spare = no_spare_notes(stored, hosts, self.survey.open_workers(stored).values())
            notes = {**no_spare, **no_other_host, **notes, **no_host_notes(stored, hosts, notes)}
        return Overview(
            is_leader=True,
            is_held=stored.is_held,
            databases=dict(stored.databases),
            programs={name: entry.record for name, entry in stored.programs.items()},
            instances=instances_of(
                stored, states, notes, refused, outcome.duplicates, outcome.unloadable
            ),
            hosts=tuple(
                HostView(
                    node=worker.node,
                    instances=hosts.instance_count(worker.node),
                    is_drained=hosts.is_drained(worker.node),
                    boot=worker.renew.facts.boot,
                    labels=worker.renew.facts.labels,
                    memory_bytes=worker.renew.facts.memory_bytes,
                    cores=worker.renew.facts.cores,
                    shortage=outcome.shortages.get(worker.node),
                    gpus=worker.renew.facts.gpus,
                    failover=worker.renew.failover,
                    architecture=worker.renew.facts.architecture,
                    worker_version=worker.renew.known_version,
                )
                for worker in self.survey.open_workers(stored).values()
            ),
            choices=tuple(map(ChoiceView.of, choices)),
            moves=self.rebalancing.plan(stored, hosts, wall=outcome.wall) if ask.balance else None,
            data=replicas.views(),
            agents={
                name: count(STATES + name) for name in sorted(self.survey.held_in(stored).classes)
            },
            fences={NodeId(node): entry.record for node, entry in stored.fences.items()},
            rollouts=self.trials.views(stored),
            is_complete=is_complete,
            pulling=pulling_hosts(stored, hosts, notes),
            leaving=outcome.leaving_epochs,
            images=self.images.request(ask.images, now=now),
            image_problems=self.images.problems(),
            routes=self._routes(stored, outcome),
            proxies=proxies_of(stored),
            leases=tuple(self._lease(session, stored, now) for session in stored.sessions),
            pause=stored.pause,
            jobs=tuple(job_views(stored, states, notes, outcome.wall)),
            former_hosts=outcome.former_hosts,
            heard_former_hosts=outcome.heard_former_hosts,
            copies={
                node: session
                for node, session in self.survey.sessions.copies().items()
                if all(entry.record.node != node for entry in stored.sessions.values())
            },
            starting=self.starting.find(stored, now=now),
            drains=tuple(
                DrainView(NodeId(node), entry.record.databases, is_undone=node not in stored.drains)
                for node, entry in {**stored.undone_drains, **stored.drains}.items()
                if entry.record.databases
            ),
            conversion=stored.conversion.record if stored.conversion else None,
        )

    def _lease(self, session: str, stored: StoredPrograms, now: float) -> LeaseView:
        sessions = self.survey.sessions
        record = stored.sessions[session].record
        worker = sessions.workers.get(session)
        return LeaseView(
            node=NodeId(record.node),
            session=session,
            terms=record.terms,
            unanswered_s=sessions.unanswered_s(session, now),
            report=worker.renew.lease if worker is not None else None,
            is_old_worker=worker is not None and not worker.renew.knows(features.KEEPERS),
            is_alive=sessions.reports.of(session).is_alive(now),
            is_disk_hanging=sessions.is_hanging(session),
            evicted=record.eviction.epochs,
            contested_s=sessions.contested_s(record.node, now),
        )

    def _named_programs(self, stored: StoredPrograms, outcome: Outcome) -> dict[str, NamedProgram]:
        programs = {name: entry.record for name, entry in stored.programs.items()}
        unheard = stored.sessions.keys() - self.survey.sessions.workers.keys()
        in_rollout = [name for name, entry in stored.rollouts.items() if entry.record.is_open]
        return named_programs(programs, self._in_service(stored, outcome), unheard, in_rollout)

    def _for_ingress(
        self, receipt: Receipt | None, stored: StoredPrograms, outcome: Outcome, now: float
    ) -> Overview:
        records = stored.programs, stored.allocations, stored.rollouts, stored.sessions
        last = self._shared
        if not (last and now < last.until and last.outcome is outcome and last.records == records):
            last = _SharedList(now + SHARED_LIST_S, outcome, records, self._list(stored, outcome))
            self._shared = last
        views = last.overview.routes
        stamp = self.lists.stamp_routes(receipt, views, stored, now) if receipt else None
        return msgspec.structs.replace(last.overview, stamp=stamp)

    def _list(self, stored: StoredPrograms, outcome: Outcome) -> Overview:
        return Overview(
            is_leader=True,
            routes=self._routes(stored, outcome),
            leased=tuple(NodeId(entry.record.node) for entry in stored.sessions.values()),
            proxies=proxies_of(stored),
            are_fronts_up=bool(serving_fronts(stored, self.survey.sessions)),
        )

    def _routes(self, stored: StoredPrograms, outcome: Outcome) -> tuple[RouteView, ...]:
        routed = only_routed(stored)
        unheard = stored.sessions.keys() - self.survey.sessions.workers.keys()
        return route_views(
            routed, self._in_service(routed, outcome), unheard, outcome.withdrawn_members
        )

    def _in_service(self, stored: StoredPrograms, outcome: Outcome) -> list[InstanceView]:
        """The instances that clients may find once they work."""
        return [
            view
            for view in instances_of(stored, self.survey.states(stored), {}, (), ())
            if view.epoch not in outcome.withdrawn and not stored.is_gated((view.name, view.slot))
        ]

    def _explain(
        self, name: str, stored: StoredPrograms, hosts: Hosts, replicas: Replicas, now: float
    ) -> tuple[Choice, ...]:
        """Evaluate all hosts for a user, by answers that are not older than the request."""
        if name not in stored.programs:
            return ()
        program = stored.programs[name].record
        began = self.checks.request_began(name, now=now)
        choices = tuple(hosts.evaluate(name, program, asked=began))
        if program.data is not None:
            entry = stored.allocations.get((name, "0"))
            allocation = entry.record if entry is not None else Allocation()
            choices = tuple(replicas.restrict((name, "0"), program, allocation, choices))
        self.checks.explained(name, program, choices, now=now)
        return choices
