"""Control methods of alerts. Each node knows all problems, and the store has the alerts about
them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import trio
from msgspec.structs import replace

from muster.control.requests import Caller, Handlers
from muster.health.alerts.channels import Channel, channels_of, deliver
from muster.health.alerts.ping import Ping
from muster.health.handlers.ports import HealthHandlerContext
from muster.health.monitor.problems import problems_of
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import alerts as p
from muster_protocol.control.bases import DoneResult, NoParams
from muster_protocol.errors import Refused
from muster_protocol.health.alert_policy import recent_begins
from muster_protocol.health.problems import (
    GOOD_NEWS,
    PROBLEM_RECORDS,
    PROBLEMS,
    SILENCE_RECORDS,
    SILENCES,
    Message,
    Problem,
    ProblemRecord,
    Silence,
    problem_key,
    silence_of,
)
from muster_protocol.health.signs import VITAL_SIGNS
from muster_protocol.programs.member_jobs import RUNS
from muster_protocol.programs.records import PROGRAMS
from muster_protocol.units import rounded_duration

TEST_TIMEOUT_S: Final = 12.0
"""How long each channel may take. `muster` waits 15 s for a reply."""


class AlertHandlers(Handlers[HealthHandlerContext]):
    """Answers requests about alerts, on one node."""

    async def alerts(self, _params: NoParams, _caller: Caller) -> p.AlertsResult:
        records = StoredRecords(self._node)
        now = self._clock.wall()
        silences = {}
        why_unknown = ""
        try:
            for entry in await records.list_prefix(SILENCES):
                silences[entry.key.removeprefix(SILENCES)] = SILENCE_RECORDS.decode(entry.value)
            problems = await self._records(records)
        except Refused as error:  # no quorum: this is when operators want to know what is wrong
            problems = with_present({}, problems_of(self._node))
            why_unknown = str(error)
        return p.AlertsResult(
            alarms=[_row(problem, silences, now) for problem in problems],
            silences=[
                p.SilenceRow(what=what, left_s=silence.until - now, reason=silence.reason)
                for what, silence in silences.items()
                if silence.until > now
            ],
            ways=sorted(channels_of(self._node.config.alerts, self._node.world)),
            why_unknown=why_unknown,
        )

    async def _records(self, records: StoredRecords) -> list[ProblemRecord]:
        stored = {
            e.key: PROBLEM_RECORDS.decode(e.value) for e in await records.list_prefix(PROBLEMS)
        }
        return with_present(stored, problems_of(self._node))

    async def alerts_test(self, _params: NoParams, caller: Caller) -> p.AlertsTestResult:
        self._audit.command(caller, "alerts test", {})
        tried: list[p.TriedRow] = []
        text = f"this is a test by muster on {self._node.name}: alerts reach you"
        message = Message(f"{self._node.config.cluster.label}: {text}", text)

        async def attempt(name: str, channel: Channel) -> None:
            sent = await deliver(
                name, channel, message, clock=self._clock, timeout_s=TEST_TIMEOUT_S
            )
            reason = sent.why or sent.refused
            tried.append(p.TriedRow(way=name, has_arrived=not sent.why, why=reason, hint=sent.hint))

        settings = self._node.config.alerts
        world = self._node.world
        channels = channels_of(settings, world)
        if settings.ping_url:
            channels["ping"] = Ping(settings, offload=world.offload)
        async with trio.open_nursery() as nursery:
            for name, channel in channels.items():
                nursery.start_soon(attempt, name, channel)
        for problem in problems_of(self._node):  # a test would bother the receivers of each program
            if problem.key.startswith("alerts:email:"):
                channel_name = problem.key.removeprefix("alerts:")
                reason = problem.text
                hint = problem.next
                tried.append(p.TriedRow(way=channel_name, has_arrived=False, why=reason, hint=hint))
        return p.AlertsTestResult(
            node=self._node.name, tried=sorted(tried, key=lambda row: row.way)
        )

    async def alerts_silence(self, params: p.SilenceParams, caller: Caller) -> DoneResult:
        what = params.what
        records = StoredRecords(self._node)
        self._audit.command(caller, "alerts silence", {"what": what, "for_s": params.for_s})
        if not params.for_s:
            was_silenced = await records.write(SILENCES + what, None)
            return DoneResult(
                message=f"alerts about {what} are sent again"
                if was_silenced
                else f"{what} was not silenced"
            )
        silence = Silence(self._clock.wall() + params.for_s, params.reason)
        kind = what.partition(":")[0]
        is_known = what in self._node.names().values() or kind in VITAL_SIGNS or kind == "check"
        is_known |= what in GOOD_NEWS
        key = (RUNS if "/" in what else PROGRAMS) + what
        if not is_known and await records.read(key) is None:
            problem_records = await self._records(records)
            if not any(
                silence_of(record.problem, {what: silence}, wall=0.0) for record in problem_records
            ):
                reason = f"no node, program or problem has the name {what!r}"
                reason += ": in advance, name a host, a program, or a kind such as member or quorum"
                raise Refused("not-found", reason)
        await records.write(SILENCES + what, encode(silence))
        return DoneResult(
            message=f"no alerts about {what} are sent for {rounded_duration(params.for_s)}"
        )


def with_present(
    stored: Mapping[str, ProblemRecord], present: Iterable[Problem]
) -> list[ProblemRecord]:
    """The stored problems, and those without an alert yet. A record has the text of its last
    change, so what a problem says now comes from `present`."""
    records: dict[str, ProblemRecord] = {}
    for problem in present:
        key = problem_key(problem.key, problem.node)
        record = stored.get(key)
        if record is None or record.over:
            records[key] = ProblemRecord(problem, (problem.since,), 0.0, {})
        else:
            records[key] = replace(record, problem=replace(problem, since=record.problem.since))
    return list((records | {key: stored[key] for key in stored if key not in records}).values())


def _row(record: ProblemRecord, silences: Mapping[str, Silence], now: float) -> p.ProblemRow:
    problem = record.problem
    silence = silence_of(problem, silences, wall=now)
    deliveries = [
        p.DeliveryRow(way=channel, age_s=max(0.0, now - delivery.wall))
        for channel, delivery in record.last_messages.items()
        if record.over or delivery.kind != "over"  # else the alert was about an earlier end
    ]
    return p.ProblemRow(
        key=problem.key,
        node=problem.node,
        severity=problem.severity,
        text=problem.text,
        next=problem.next,
        state="over" if record.over else "lasts",
        age_s=max(0.0, now - (record.over or problem.since)),
        times=recent_begins(record, now),
        told=deliveries,
        silenced_s=silence.until - now if silence is not None else 0.0,
    )
