"""Sends alerts about problems, once for the whole cluster.

Every node knows all problems. The leader decides which alerts are sent
(`muster_protocol.health.alert_policy`), and stores what was sent. Without a quorum there is no
leader, so one of the nodes that see each other reports the loss, and keeps in memory what was sent.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import trio
from msgspec.structs import replace

from muster.base.polling import next_poll
from muster.health.alerts.channels import Channel, channels_of, deliver, receivers_channel
from muster.health.alerts.command import ALERTS, event_of
from muster.health.alerts.ping import Pinger
from muster.health.alerts.program_ends import read_program, with_ends
from muster.health.monitor.cluster_problems import why_no_quorum
from muster.runtime.agent import Agent
from muster.runtime.supervisor import AgentSpec
from muster_protocol.effects import DeadlineReached, Effect, Notify
from muster_protocol.errors import Refused, RemoteError
from muster_protocol.health.alert_policy import (
    AlertPolicy,
    AlertSettings,
    Happened,
    ProblemBegan,
    ProblemEnded,
    ProgramEvent,
    Send,
    Sent,
    StoreRecord,
)
from muster_protocol.health.cluster_health import Problems, changes
from muster_protocol.health.problems import (
    PROBLEM_RECORDS,
    PROBLEMS,
    QUORUM,
    SILENCE_RECORDS,
    SILENCES,
    Silence,
    compose,
    moved,
    program_of,
    rolled_back,
)
from muster_protocol.health.remedies import remedy
from muster_protocol.programs.reasons import Code
from muster_protocol.scheduler.stored import items
from muster_protocol.scheduler.trials import ROLLOUT_FAILED
from muster_protocol.store.commands import Delete, Operation, Put
from muster_protocol.store.quorum import QuorumVerdict, Standing
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.base.config.schema import AlertsSection
    from muster.health.ports import HealthContext
    from muster.store.leadership import Leadership
    from muster_protocol.scheduler.changes import ClusterSignal

CHECK_INTERVAL_S: Final = 5.0
"""Time between two checks for new silences, and for messages that are due."""

COMMIT_TIMEOUT_S: Final = 10.0
"""Records that are not committed by then are proposed again."""

GREYLIST_RETRY_S: Final = 600.0
"""Many mail servers refuse a sender that they do not know yet, for some minutes (greylisting)."""

WRITES_MAX: Final = 100
"""Records in one proposal. A message about a thousand problems changes them all."""


def spec(node: HealthContext) -> AgentSpec:
    """How a node makes this component."""
    return AgentSpec(AlertSender.name, lambda: AlertSender(node))


class _Term:
    """An `AlertPolicy`, the results that it has not seen yet, and the records that are not stored
    yet. `leadership`: None on a node that reports a lost quorum."""

    def __init__(self, policy: AlertPolicy, leadership: Leadership | None = None) -> None:
        self.policy = policy
        self.leadership = leadership
        self.results: list[Sent] = []
        self.unsaved: dict[str, Operation] = {}
        self.silences: dict[str, tuple[int, float]] | None = None
        """By key: the revision, and when it ends by CLOCK_BOOTTIME. None before the first check."""


class AlertSender(Agent):
    """The component `alerts`: sends messages while its node leads, or while the quorum is lost."""

    name = "alerts"

    def __init__(self, node: HealthContext) -> None:
        super().__init__()
        self._node = node
        self._clock = node.clock
        self._label = node.config.cluster.label
        self._notify = functools.partial(node.log, self.name)
        self._problems: Problems = {}
        """The problems that the policy has seen."""
        self._events: list[Happened | ProgramEvent] = []
        self.failing: dict[str, Mapping[str, Any]] = {}
        """The channels that fail now, each with its newest notice."""
        self.program_channels: dict[str, str] = {}
        """The channel to the receivers of each program that has some, by its name."""
        self._wake = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._term: _Term | None = None
        self._minority_term: _Term | None = None
        self._channels: dict[str, Channel] = {}
        self._channel_settings: AlertsSection | None = None

    def on_program_signal(self, signal: ClusterSignal) -> None:
        """Note what has happened to a program, on the leader. This never waits."""
        data: Mapping[str, Any] = signal.data
        if signal.type in ALERTS:
            self._events.append(ProgramEvent(data["name"], event_of(signal)))
        elif signal.type == "cluster.agent.settled" and not data["is_asked"]:
            fields = {name: data[name] for name in ("name", "previous", "node", "why", "away_s")}
            is_unwell = data["reason_code"] == Code.HOST_UNWELL
            for problem in self._problems.values() if is_unwell else ():
                if problem.node == data["previous"] and remedy(problem) == "drain":
                    fields["why"] = problem.text
            event = moved(**fields, wall=self._clock.wall(), lost=data.get("lost", ""))
            self._events.append(Happened(event))
        elif signal.type == ROLLOUT_FAILED and data["returns_to"]:  # else it is a lasting problem
            fields = {name: data[name] for name in ("name", "number", "returns_to", "note")}
            event = rolled_back(**fields, reason=data["why"], wall=self._clock.wall())
            self._events.append(Happened(event))
        else:
            return
        self._wake.set()

    # --- the loops ----------------------------------------------------------------------------

    async def serve(self) -> None:
        """Send messages until cancelled."""
        async with trio.open_nursery() as self._nursery:
            self._nursery.start_soon(Pinger(self._node, self._note_channel).serve)
            while True:
                self._wake = trio.Event()
                await self._check()
                with self._clock.move_on_at(next_poll(self._clock.now(), CHECK_INTERVAL_S)):
                    await self._wake.wait()

    async def _check(self) -> None:
        node = self._node
        settings = self._node.config.alerts
        is_changed = settings != self._channel_settings
        if is_changed:
            self._channels = channels_of(settings, node.world)
            self._channel_settings = settings
            used = (*self._channels, "ping" if settings.ping_url else "")
            self.failing = {
                name: fields
                for name, fields in self.failing.items()
                if name.partition(":")[0] in used
            }
        verdict = node.verdict()
        self._check_quorum(verdict)
        leadership = node.leadership() if verdict.may_act else None
        if leadership is None:
            self._term = None  # the leader sends the alerts
            self._events = []
            self.failing.clear()
        elif self._term is None or self._term.leadership is not leadership:
            # This node has just begun to lead.
            self._term = await self._begin(leadership)
        if self._term is not None and leadership is not None:
            before = self._problems
            monitor = node.health_monitor()
            published = monitor.published if monitor else {}
            self._problems = {key: each.for_alerts() for key, each in published.items()}
            # This adds channels.
            self.program_channels = self._find_program_channels(self._term, leadership)
            for channel in [channel for channel in self.failing if ":" in channel]:
                # The program is gone, or has other receivers.
                if channel not in self.program_channels.values():
                    del self.failing[channel]
            silences = self._silences(self._term, leadership)
            policy_settings = AlertSettings(
                tuple(self._channels), silences, self.program_channels, is_changed
            )
            happened = self._events
            self._events = []
            self._handle(self._term, [policy_settings, *happened, *changes(before, self._problems)])
            await self._save(self._term, leadership)

    def _find_program_channels(self, term: _Term, leadership: Leadership) -> dict[str, str]:
        """Look up the channels of programs with news, and those whose receivers are not reached."""
        channels = {}
        unreached = {
            name for name, channel in self.program_channels.items() if channel in self.failing
        }
        moved_programs = {
            program_of(e.problem.key) for e in self._events if isinstance(e, Happened)
        }
        for name in term.policy.programs | unreached | moved_programs:
            program = read_program(leadership.read, name)
            if program is not None and program.email_to:
                settings = self._node.config.alerts
                world = self._node.world
                channels[name], channel = receivers_channel(program.email_to, settings, world)
                self._channels.setdefault(channels[name], channel)
        return channels

    def _check_quorum(self, verdict: QuorumVerdict) -> None:
        """Alert operators that the quorum is lost, and later that it is back. Without a quorum,
        there is no leader. So of the nodes that see each other, the one with the smallest id does
        it. If two nodes disagree on who is present, operators get two messages, which is better
        than none."""
        now = self._clock.wall()
        events = [AlertSettings(tuple(self._channels))]
        if verdict.standing is Standing.MINORITY:
            problem = why_no_quorum(self._node)
            me = self._node.me
            if problem is None or any(member.id < me for member in self._node.others()):
                self._minority_term = (
                    None  # another problem explains it, or another node reports it
                )
                return
            self._minority_term = self._minority_term or _Term(
                AlertPolicy(self._label, {}, now=now)
            )
            self._handle(self._minority_term, [*events, ProblemBegan(problem)])
        elif self._minority_term is not None:
            # The quorum is back. Go on until everybody who was alerted to its loss knows.
            self._handle(self._minority_term, [*events, ProblemEnded(QUORUM, "")])
            if self._minority_term.policy.deadline is None:
                self._minority_term = None

    def _handle(self, term: _Term, events: Sequence[object]) -> None:
        results = term.results
        term.results = []
        for event in (*events, *results, DeadlineReached()):
            for effect in term.policy.handle(event, now=self._clock.wall()):
                self._carry_out(effect, term)

    def _carry_out(self, effect: Effect, term: _Term) -> None:
        if isinstance(effect, StoreRecord):
            key = effect.key
            value = effect.value
            term.unsaved[key] = Delete(key) if value is None else Put(key, value)
        elif isinstance(effect, Send):
            assert self._nursery is not None
            self._nursery.start_soon(self._send, effect, self._channels[effect.channel], term)
        else:
            assert isinstance(effect, Notify)
            self._note_channel(effect)

    def _note_channel(self, notice: Notify) -> None:
        """Log that a channel fails, or works again."""
        self.failing.pop(notice.fields["way"], None)
        if notice.event == "alert.way.failed":
            self.failing[notice.fields["way"]] = notice.fields
        self._notify(notice)

    async def _send(self, send: Send, channel: Channel, term: _Term) -> None:
        message = send.message
        if message.news and term.leadership is not None:
            news = await with_ends(message.news, self._node, term.leadership.read)
            message = compose(self._label, news)
        sent = await deliver(send.channel, channel, message, clock=self._clock)
        if not message.event:
            term.results.append(sent)  # not in one line: `_handle` replaces the list meanwhile
            self._wake.set()
            if sent.later:
                await self._clock.sleep(GREYLIST_RETRY_S)
                name, retry_channel = receivers_channel(
                    sent.later, self._node.config.alerts, self._node.world
                )
                await deliver(name, retry_channel, message, clock=self._clock)
        elif sent.why:  # it is not repeated: a later event may say the opposite
            command = self._node.config.alerts.command[:1]
            fields = {"command": "".join(command), "reason": sent.why, "alert": message.text}
            self._notify(Notify("alert.command.failed", Severity.WARNING, fields))

    # --- the store ----------------------------------------------------------------------------

    async def _begin(self, leadership: Leadership) -> _Term | None:
        """Begin this node's term with the records of earlier leaders. Returns None while no
        majority confirms that this node leads."""
        try:
            await leadership.confirm(deadline=self._clock.now() + COMMIT_TIMEOUT_S)
        except Refused:
            return None
        records = {}
        # Without the component `health`, this node would consider all problems ended.
        for entry in items(leadership.read, PROBLEMS) if self._node.config.agents.health else ():
            try:
                records[entry.key] = PROBLEM_RECORDS.decode(entry.value)
            except RemoteError:
                continue  # a later release wrote it: its first alert is sent again
        self._problems = {}
        return _Term(AlertPolicy(self._label, records, now=self._clock.wall()), leadership)

    def _silences(self, term: _Term, leadership: Leadership) -> dict[str, Silence]:
        """The silences that are in force. Those that have ended are deleted. They last as long as
        operators wanted, even if the wall clock jumps."""
        in_force = {}
        now = self._clock.boot()
        wall = self._clock.wall()
        before = term.silences
        term.silences = {}
        for entry in items(leadership.read, SILENCES):
            try:
                silence = SILENCE_RECORDS.decode(entry.value)
            except RemoteError:
                continue
            revision, ends_at = (before or {}).get(entry.key, (0, 0.0))
            if revision != entry.revision:
                left_s = silence.until - entry.wall  # both by the clock of the node that was asked
                if before is None:  # it is not new
                    left_s = min(left_s, silence.until - wall)
                ends_at = now + left_s
            term.silences[entry.key] = entry.revision, ends_at
            if ends_at > now:
                until = wall + ends_at - now
                in_force[entry.key.removeprefix(SILENCES)] = replace(silence, until=until)
            else:
                term.unsaved[entry.key] = Delete(entry.key, entry.revision)
        return in_force

    async def _save(self, term: _Term, leadership: Leadership) -> None:
        """Store the records that have changed. Those that are not committed stay for the next
        call."""
        keys = list(term.unsaved)[:WRITES_MAX]
        if not keys:
            return
        operations = [term.unsaved[key] for key in keys]
        deadline = self._clock.now() + COMMIT_TIMEOUT_S
        results = await leadership.commit(operations, deadline=deadline)
        for key, result in zip(keys, results, strict=True):
            if result is not None:
                del term.unsaved[key]
        if term.unsaved and None not in results:
            self._wake.set()  # save the remaining records at once
