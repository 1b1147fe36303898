"""Decides which alerts operators get about problems, and when.

Operators who get too many alerts stop reading them. So:

- Problems that begin within `GROUP_WAIT_S` share one message. A problem that is over by then gets
  none.
- A problem that lasts gets another message: an error after 4 hours, then daily; a warning after a
  day, then weekly. If it gets worse, it gets one at once.
- While a host does not answer, its other problems get no message, and are not over.
- The end of a problem gets one message, to those who got an alert about it. It joins a message
  only after `END_HOLD_S`.
- A problem that begins `FLAPS` times in `FLAP_WINDOW_S` gets one message, that it is flapping. The
  next message follows when the problem has not begun again for `FLAP_WINDOW_S`.
- A silenced problem gets no message. If it outlasts the silence, it gets one then.
- A problem for information gets no message. `muster alerts` shows it.
- Some kinds of problems must last longer before they get an alert (`ALERT_DELAY_S`).
- Operators get one alert about an event that does not last, such as a move (`Happened`).
- A program may have receivers of its own. They get the e-mail about it instead of all others,
  unless their server refuses them all.

**The command** of `[alerts]` also gets each event of a program by itself and at once, with a type
such as `failed` (`ProgramEvent`), because it may switch a load balancer. What it got as such an
event does not come again as an alert about a problem, except for its end.

**No queue.** For each alert *channel* (`webhook`, `email`, `command`, and
`email:ADDRESS,...` for the receivers of a program), the records contain
the last message about each problem. The next message is made from the difference between that and
the present problems. If a channel fails for hours, its next message has what is still worth
knowing. Each channel has at most one message that has not arrived yet.

**The next leader** gets the records of problems that were alerted, so it neither repeats nor
forgets a message. It must first find the problems itself. One that it does not find within
`CONFIRM_TIMEOUT_S` has ended. If a leader dies between a message and its record, the next one
repeats the message: twice is better than never.

All times are of the wall clock, because the records outlive a leader. If that clock jumps, the
times jump with it. So no message comes earlier or later, or never.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.base.wire.framing import encode
from muster_protocol.effects import Effect, Notify, earliest
from muster_protocol.health.problems import (
    BY_PROGRAM_EVENT,
    HOST_DOWN_KEYS,
    LastMessage,
    Message,
    Notice,
    NoticeKind,
    Problem,
    ProblemRecord,
    Silence,
    compose,
    problem_key,
    program_of,
    silence_of,
)
from muster_protocol.types import Severity

COMMAND: Final = "command"
EMAIL: Final = "email"

GROUP_WAIT_S: Final = 60.0
ALERT_DELAY_S: Final = dict.fromkeys(("stopped", "voters"), 900.0 - GROUP_WAIT_S)
"""How long a problem of these kinds must last until its message is prepared. A host that was
stopped is usually back after a restart or an upgrade, and a new voter needs time to get the log."""

END_HOLD_S: Final = 30.0
"""How long a problem must have been over until a message says so. It may only pause, such as while
a program restarts."""

ERROR_REPEATS_S: Final = (4 * 3_600.0, 86_400.0)
WARNING_REPEATS_S: Final = (86_400.0, 7 * 86_400.0)
"""After how long the alert about an error is repeated, and that about a warning."""

FLAPS: Final = 4
FLAP_WINDOW_S: Final = 3_600.0
CONFIRM_TIMEOUT_S: Final = 600.0
"""A rule may need to see a vital sign for minutes before it reports a problem."""

CONFIRM_MEMBER_S: Final = 45.0
"""The same for problems of members and voters, which a leader sees within seconds. It is below
`GROUP_WAIT_S`, so that no channel gets an alert about one that is over."""

CHECK_INTERVAL_S: Final = 60.0
"""Time between two checks for messages that are due, while there are problems."""

CLOCK_JUMP_S: Final = 10 * CHECK_INTERVAL_S
"""If more time has passed since the last event, the clock has jumped, or the host was suspended."""

BACKOFF_S: Final = 30.0
BACKOFF_MAX_S: Final = 1_800.0
"""The backoff after a failed message. It doubles with each failure."""

PROBLEMS_MAX: Final = 1_000
"""How many problems the policy remembers. Nobody reads more messages than that."""

TEXT_CHARACTERS_MAX: Final = 500


class ProblemBegan(msgspec.Struct, frozen=True):
    """Event: a problem has begun, or its text or severity has changed."""

    problem: Problem


class ProblemEnded(msgspec.Struct, frozen=True):
    """Event: a problem is over."""

    key: str
    node: str


class Happened(msgspec.Struct, frozen=True):
    """Event: something has happened that does not last, such as a move."""

    problem: Problem


class ProgramEvent(msgspec.Struct, frozen=True):
    """Event: something has happened to a program for which the command has an event type. `event`:
    what the command gets."""

    name: str
    event: Mapping[str, object]


class AlertSettings(msgspec.Struct, frozen=True):
    """Event: the configured alert channels, and the silences of operators.
    `program_channels`: the channel to the receivers of each program that has some.
    `is_changed`: `[alerts]` has other values now, which may have repaired a channel."""

    channels: tuple[str, ...]
    silences: Mapping[str, Silence] = {}
    program_channels: Mapping[str, str] = {}
    is_changed: bool = False


class Sent(msgspec.Struct, frozen=True):
    """Event: the result of a `Send`. `why`: the reason why the message did not arrive, "" if it
    did. `hint`: what the operator can do. `refused`: which receivers the server refuses; with
    `why`, it refuses all of them for good. `later`: those of them who may get it later."""

    channel: str
    why: str = ""
    hint: str = ""
    refused: str = ""
    later: tuple[str, ...] = ()


class StoreRecord(msgspec.Struct, Effect, frozen=True):
    """Effect: store `value` under `key`. None: delete the key."""

    key: str
    value: bytes | None


class Send(msgspec.Struct, Effect, frozen=True):
    """Effect: deliver `message` by `channel`. The event `Sent` reports the result."""

    channel: str
    message: Message


class _Channel(msgspec.Struct):
    """The state of one channel. `in_flight`: the message that has not arrived yet, as an entry for
    each of its problems, by key. `due`: when the next message goes out. `reason`: why it does not
    reach everybody. `is_refused`: its server refuses all receivers for good."""

    in_flight: dict[str, LastMessage] | None = None
    due: float | None = None
    failures: int = 0
    reason: str = ""
    is_refused: bool = False


class AlertPolicy:
    """The policy during one term of a leader."""

    def __init__(self, label: str, records: Mapping[str, ProblemRecord], *, now: float) -> None:
        """`label`: the cluster's. `records`: those that earlier leaders have stored, by key."""
        self._label = label
        self._records = {key: _not_after(now, record) for key, record in records.items()}
        self._now = now
        self._unconfirmed = {
            key: now + _confirm_timeout_s(stored)
            for key, stored in records.items()
            if not stored.over
        }
        self._channels: dict[str, _Channel] = {}
        self._silences: Mapping[str, Silence] = {}
        self._program_channels: Mapping[str, str] = {}
        self._program_event_at: dict[str, float] = {}
        """When the command last got a `ProgramEvent`, by the problem's key."""
        self._unresponsive_until: dict[str, float] = {}
        """Until when a host did not answer."""
        self._checked_at = now

    @property
    def deadline(self) -> float | None:
        """When to post the next `DeadlineReached`."""
        if not self._records:
            return None
        return earliest(
            self._checked_at + CHECK_INTERVAL_S,
            *(channel.due for channel in self._channels.values()),
        )

    @property
    def programs(self) -> set[str]:
        """The programs about which operators may get a message."""
        return {program_of(record.problem.key) for record in self._records.values()} - {""}

    def handle(self, event: object, *, now: float) -> tuple[Effect, ...]:
        """Handle an event of this module. All others, such as `DeadlineReached`, only let time
        pass."""
        effects = self._follow_clock(now)
        if isinstance(event, ProblemBegan):
            # A thousand may come at once. The next event composes the messages about all.
            self._checked_at = now - CHECK_INTERVAL_S
            return (*effects, *self._problem_began(event.problem, now))
        away = [record for record in self._records.values() if record.problem.key in HOST_DOWN_KEYS]
        away.sort(key=lambda record: record.over or math.inf)
        self._unresponsive_until = {record.problem.node: record.over or math.inf for record in away}
        if isinstance(event, ProblemEnded):
            effects += self._problem_ended(problem_key(event.key, event.node), now)
        elif isinstance(event, AlertSettings):
            self._configure(event, now)
        elif isinstance(event, Happened) and self._channels:
            key = problem_key(event.problem.key, event.problem.node)
            effects += self._store(key, ProblemRecord(_sanitised(event.problem), (), now))
        elif isinstance(event, ProgramEvent) and COMMAND in self._channels:
            effects += self._run_command(event, now)
        elif isinstance(event, Sent) and event.channel in self._channels:
            effects += self._sent(event, self._channels[event.channel], now)
        if now >= self._checked_at + CHECK_INTERVAL_S:
            self._checked_at = now
        # The former leader sent messages about these problems, but this leader does not see them.
        for key in [key for key, until in self._unconfirmed.items() if now >= until]:
            effects += self._problem_ended(key, now)
        for name, channel in self._channels.items():
            effects += self._next_message(name, channel, now)
        return (*effects, *self._drop_ended(now))

    def _configure(self, settings: AlertSettings, now: float) -> None:
        self._channels = {
            name: self._channels.get(name) or _Channel() for name in settings.channels
        }
        self._silences = settings.silences
        self._program_channels = settings.program_channels
        for channel in self._channels.values():
            if settings.is_changed and channel.failures and channel.due is not None:
                channel.due = now

    def _follow_clock(self, now: float) -> list[Effect]:
        """If the clock has jumped, move all times by as much."""
        by_s = now - self._now
        self._now = now
        if 0 <= by_s <= CLOCK_JUMP_S:
            return []
        self._checked_at += by_s
        self._unconfirmed = {key: until + by_s for key, until in self._unconfirmed.items()}
        for channel in self._channels.values():
            if channel.due is not None:
                channel.due += by_s
            if channel.in_flight:
                channel.in_flight = _shifted_messages(channel.in_flight, by_s)
        records = [(key, _shifted(record, by_s)) for key, record in self._records.items()]
        return [effect for key, record in records for effect in self._store(key, record)]

    # --- problems -----------------------------------------------------------------------------

    def _problem_began(self, problem: Problem, now: float) -> list[Effect]:
        problem = _sanitised(problem)
        key = problem_key(problem.key, problem.node)
        self._unconfirmed.pop(key, None)
        before = self._records.get(key)
        if before is None and len(self._records) >= PROBLEMS_MAX:
            return []
        last_messages = before.last_messages if before else {}
        got_event = 0 <= now - self._program_event_at.get(key, -math.inf) <= GROUP_WAIT_S
        if got_event and problem.severity is not Severity.INFO:
            last_messages = {
                **last_messages,
                COMMAND: LastMessage("began", now, Severity.ERROR, BY_PROGRAM_EVENT),
            }
        if before is None or before.over:
            # A new problem, or one that is back.
            begins = (*before.begins, now)[-FLAPS:] if before else (now,)
            if before and _is_one_outage(before, now):
                problem = replace(problem, since=min(problem.since, before.problem.since))
            return self._store(key, ProblemRecord(problem, begins, 0.0, last_messages))
        # A problem that lasts has another text or severity.
        after = replace(
            before,
            problem=replace(problem, since=before.problem.since),
            last_messages=last_messages,
        )
        if (
            after.problem.severity == before.problem.severity
            and last_messages == before.last_messages
        ):
            self._records[key] = after  # a new text alone is not worth a write
            return []
        return self._store(key, after)

    def _problem_ended(self, key: str, now: float) -> list[Effect]:
        self._unconfirmed.pop(key, None)
        record = self._records.get(key)
        if record is None or record.over:
            return []
        if self._is_hidden(record.problem, now) and not record.problem.key.startswith("link:"):
            self._unconfirmed[key] = now + _confirm_timeout_s(record)
            return []
        return self._store(key, replace(record, over=now))

    def _is_hidden(self, problem: Problem, now: float) -> bool:
        """Check if a host that does not answer explains this problem, or hides its end. A
        connection may come and go with its host, so it also counts for `CONFIRM_TIMEOUT_S` after
        that."""
        kind, _, other = problem.key.partition(":")
        if kind == "link":
            ends = problem.node, other
            return any(
                now - self._unresponsive_until.get(node, -math.inf) < CONFIRM_TIMEOUT_S
                for node in ends
            )
        is_unresponsive = self._unresponsive_until.get(problem.node) == math.inf
        return is_unresponsive and kind not in (*HOST_DOWN_KEYS, "moved")

    def _run_command(self, event: ProgramEvent, now: float) -> list[Effect]:
        """Run the command for this event alone. A silence does not hold back a move, because other
        hosts would go on sending requests to the former one."""
        text = str(event.event["text"])
        send = Send(COMMAND, Message(text, text, event=event.event))
        if event.event["alert"] == "moved":
            return [send]
        problem = Problem(f"program:{event.name}", "", Severity.WARNING, text, "", now)
        if silence_of(problem, self._silences, wall=now):
            return []
        key = problem_key(problem.key, "")
        self._program_event_at[key] = now
        record = self._records.get(key)
        if record is None or record.over:
            return [send]
        return [send, *self._problem_began(record.problem, now)]

    def _drop_ended(self, now: float) -> list[Effect]:
        """Drop the problems that are over, if no message about their end is missing."""
        done = [
            key
            for key, record in self._records.items()
            if record.over
            and not recent_begins(record, now)
            and not any(
                channel.in_flight and key in channel.in_flight
                for channel in self._channels.values()
            )
            and not any(self._notice_kind(record, channel, now) for channel in self._channels)
        ]
        return [StoreRecord(key, None) for key in done if _is_stored(self._records.pop(key))]

    def _store(self, key: str, record: ProblemRecord) -> list[Effect]:
        """Change a record. A problem is stored from the first message on, so one without a message
        costs no write."""
        self._records[key] = record
        return [StoreRecord(key, encode(record))] if _is_stored(record) else []

    # --- messages -----------------------------------------------------------------------------

    def _next_message(self, name: str, channel: _Channel, now: float) -> list[Effect]:
        if channel.in_flight is not None:
            return []  # the last message has not arrived yet
        kinds = {
            key: kind
            for key, record in self._records.items()
            if (kind := self._notice_kind(record, name, now))
        }
        if not kinds:
            kinds = self._probe(name, channel, now)
        if not kinds:
            channel.due = None
            return []
        if channel.due is None:
            channel.due = now + GROUP_WAIT_S  # other problems may follow, and share the message
        if now < channel.due:
            return []
        kinds = {
            key: kind
            for key, kind in kinds.items()
            if kind != "over" or not _has_just_ended(self._records[key], now)
        }
        if not kinds:
            channel.due = now + END_HOLD_S
            return []
        channel.due = None
        channel.in_flight = {}
        news = []
        for key, kind in kinds.items():
            record = self._records[key]
            last = record.last_messages.get(name)
            severity = record.problem.severity
            times = last.times + 1 if last and kind == "lasts" else 0
            stored: NoticeKind = "over" if kind == "happened" else kind
            channel.in_flight[key] = LastMessage(stored, now, severity, times)
            lasted_s = (record.over or now) - record.problem.since
            news.append(Notice(kind, record.problem, lasted_s))
        return [Send(name, compose(self._label, news))]

    def _probe(self, name: str, channel: _Channel, now: float) -> dict[str, NoticeKind]:
        """The news for a channel that has failed, if nothing else is left to say: that it works
        again. Only a message can show that, so its problem would otherwise last until the next
        one."""
        if not channel.failures or channel.is_refused:
            return {}
        return {
            key: "over"
            for key, record in self._records.items()
            if record.problem.key == f"alerts:{name}"
            and not record.over
            and not silence_of(record.problem, self._silences, wall=now)
        }

    def _is_for_others(self, record: ProblemRecord, channel: str) -> bool:
        """Whether another e-mail channel gets the alerts of this problem's program."""
        receivers = self._program_channels.get(program_of(record.problem.key), EMAIL)
        program_channel = self._channels.get(receivers) if receivers != EMAIL else None
        if program_channel is not None and program_channel.is_refused:
            # All others get the alert instead. The next problem tries these receivers again.
            return channel == receivers and EMAIL in record.last_messages
        return channel.startswith(EMAIL) and channel != receivers

    def _notice_kind(self, record: ProblemRecord, channel: str, now: float) -> NoticeKind | None:
        """The news that the readers of this channel lack about a problem, if any."""
        problem = record.problem
        last = record.last_messages.get(channel)
        was_alerted = last is not None and last.kind != "over"
        if self._is_for_others(record, channel) and not (record.over and was_alerted):
            return None
        if silence_of(problem, self._silences, wall=now):
            return None
        if self._is_hidden(problem, now):
            return None
        if problem.key == f"alerts:{channel}" and self._channels[channel].failures:
            return None  # whoever reads it is reached again
        if not record.begins:  # it does not last, and the command got it at once
            return "happened" if last is None and channel != COMMAND else None
        # A problem that is only for information sends no message. But if it was alerted while it
        # was more severe, its end is alerted, too.
        if problem.severity is Severity.INFO and not (record.over and was_alerted):
            return None
        lasted_s = (record.over or now) - record.begins[-1]
        if not was_alerted and lasted_s < ALERT_DELAY_S.get(problem.key, 0.0):
            return None
        if last is not None and last.times == BY_PROGRAM_EVENT:
            return "over" if record.over else None
        return _next_notice_kind(record, last, now)

    def _sent(self, event: Sent, channel: _Channel, now: float) -> list[Effect]:
        delivered = channel.in_flight or {}
        channel.in_flight = None
        before = channel.reason
        channel.reason = event.why or event.refused
        channel.is_refused = bool(event.why and event.refused)
        effects: list[Effect] = []
        if channel.reason and channel.reason != before:
            fields = {"way": event.channel, "reason": channel.reason, "hint": event.hint}
            effects.append(Notify("alert.way.failed", Severity.WARNING, fields))
        elif before and not channel.reason:
            effects.append(Notify("alert.way.recovered", Severity.INFO, {"way": event.channel}))
        # The message did not arrive. The next one is made anew, from what is true then.
        if event.why:
            channel.due = now + ExponentialBackoff(BACKOFF_S, BACKOFF_MAX_S).delay_s(
                channel.failures
            )
            channel.failures = min(channel.failures + 1, 10)
            return effects
        channel.failures = 0
        # The message has arrived, so the readers of this channel know what it said.
        for key, last in delivered.items():
            if (record := self._records.get(key)) is not None:
                after = replace(record, last_messages={**record.last_messages, event.channel: last})
                effects += self._store(key, after)
        return effects


def _next_notice_kind(
    record: ProblemRecord, last: LastMessage | None, now: float
) -> NoticeKind | None:
    """The news about a problem for receivers whose last message was `last`."""
    # The problem is flapping. One message says so. The next one follows when it has been quiet
    # for a while.
    recent = recent_begins(record, now)
    if recent and last is not None and last.kind == "flaps":
        return None
    if recent == FLAPS:
        return "flaps"
    was_alerted = last is not None and last.kind != "over"
    if record.over:
        return "over" if was_alerted else None
    # The problem lasts, but there was no alert yet, or the last one said that it was over.
    if last is None or not was_alerted:
        return "began"
    if last.wall < min(record.problem.since, record.begins[-1]):  # it was about an earlier outage
        return "began"
    if record.problem.severity is Severity.ERROR and last.severity is not Severity.ERROR:
        return "worse"
    is_error = record.problem.severity is Severity.ERROR
    intervals_s = ERROR_REPEATS_S if is_error else WARNING_REPEATS_S
    interval_s = intervals_s[min(last.times, len(intervals_s) - 1)]
    return "lasts" if now >= last.wall + interval_s else None


def recent_begins(record: ProblemRecord, now: float) -> int:
    """How often the problem began in the last `FLAP_WINDOW_S`."""
    return sum(now - begin < FLAP_WINDOW_S for begin in record.begins)


def _confirm_timeout_s(record: ProblemRecord) -> float:
    is_of_member = record.problem.key in (*HOST_DOWN_KEYS, "voter")
    return CONFIRM_MEMBER_S if is_of_member else CONFIRM_TIMEOUT_S


def _is_one_outage(ended: ProblemRecord, now: float) -> bool:
    """Whether a problem that is back only goes on for its readers, who have not heard of its end.
    Not so if that message was overdue, as in a silence: they may know of the end by themselves."""
    kinds = [each.kind for each in ended.last_messages.values()]
    is_overdue = now > ended.over + GROUP_WAIT_S + END_HOLD_S and "flaps" not in kinds
    return not is_overdue and any(kind != "over" for kind in kinds)


def _has_just_ended(record: ProblemRecord, now: float) -> bool:
    return bool(record.over) and now < record.over + END_HOLD_S


def _is_stored(record: ProblemRecord) -> bool:
    return bool(record.last_messages) or not record.begins


def _shifted_messages(last_messages: dict[str, LastMessage], by_s: float) -> dict[str, LastMessage]:
    return {key: replace(last, wall=last.wall + by_s) for key, last in last_messages.items()}


def _shifted(record: ProblemRecord, by_s: float) -> ProblemRecord:
    return ProblemRecord(
        problem=replace(record.problem, since=record.problem.since + by_s),
        begins=tuple(begin + by_s for begin in record.begins),
        over=record.over + by_s if record.over else 0.0,
        last_messages=_shifted_messages(record.last_messages, by_s),
    )


def _not_after(now: float, record: ProblemRecord) -> ProblemRecord:
    """The record with its newest time not after `now`. The clock of the leader that stored it may
    have been ahead."""
    newest = max(
        record.over, *record.begins, *(last.wall for last in record.last_messages.values()), 0.0
    )
    return _shifted(record, min(0.0, now - newest))


def _sanitised(problem: Problem) -> Problem:
    """The problem with texts of one line that fit into a record. The names of files may have line
    ends, and bytes that are no text (as surrogates, which are not printable)."""
    texts = {}
    for name in ("key", "node", "text", "next"):
        text = "".join(
            character if character.isprintable() else " " for character in getattr(problem, name)
        )
        texts[name] = " ".join(text.split())[:TEXT_CHARACTERS_MAX]
    return replace(problem, **texts)
