"""Problems, the alerts about them, and what the cluster stores about both.

**Records.** The cluster stores these records about problems, so that every leader knows which
messages were sent.

They are ordinary entries of the replicated store. Their keys begin with a zero character, as
those of `program_records` do, and for the same reasons.

    alarms/NODE/KEY      `ProblemRecord`, written by the leader alone
    silences/WHAT        `Silence`: an operator wants no alerts about this node or key

**Messages.** Formats problems as one alert for operators.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.types import Severity
from muster_protocol.units import rounded_duration


class Problem(msgspec.Struct, frozen=True, omit_defaults=True):
    """Something is wrong, or will be. `key` and `node` say what it is about, so they stay the same
    while it lasts. `key`: the vital sign, such as `disk:/var`. `node`: a name; "" for the whole
    cluster.

    `text`: a sentence that names the host, such as "the disk of web2 will be full in 6 to 9 hours".
    `next`: what to do. `since`: the wall clock.
    """

    key: str
    node: str
    severity: Severity
    text: str
    next: str
    since: float
    drains: bool = False
    """The administrator wants its host to be drained for this check."""
    alert_severity: Severity | None = None
    """The severity that alerts give it, if that is lower. It is never stored."""

    def for_alerts(self) -> Problem:
        """This problem as the alert policy gets it."""
        if self.alert_severity is None:
            return self
        return msgspec.structs.replace(self, severity=self.alert_severity, alert_severity=None)


QUORUM: Final = "quorum"
HOST_DOWN_KEYS: Final = ("member", "stopped")
"""The keys of problems: the quorum is lost, and a host does not answer."""

REPLAY: Final = "replay"
"""The key of a voter that applies its log after a start. Only that voter shows it."""

OUTDATED_DAEMON: Final = "outdated:daemon"
RESTART_DAEMON: Final = "muster safe-to-stop --wait 60 && systemctl restart musterd"
"""The key of a daemon that does not run the installed muster, and its fix."""

PROBLEMS: Final = "\0alarms/"
SILENCES: Final = "\0silences/"

NAME_CHARACTERS_MAX: Final = 200
"""Of a node and a key together. In UTF-8, they fit into a key of the store."""

NoticeKind = Literal["began", "worse", "lasts", "flaps", "happened", "over"]
"""The kinds of news about a problem. "flaps": it is flapping. "happened": it does not last, such
as a move. The store never has this kind, because earlier releases do not know it."""

BY_PROGRAM_EVENT: Final = -1
"""In `LastMessage.times`: the command got the cause as a program event such as `failed`."""


class LastMessage(msgspec.Struct, frozen=True):
    """The last message about a problem on one channel. `kind`: its news. `wall`: when it was sent.
    `times`: how often a message has said that the problem lasts."""

    kind: NoticeKind = msgspec.field(name="word")
    wall: float
    severity: Severity
    times: int = 0


class ProblemRecord(msgspec.Struct, frozen=True, omit_defaults=True):
    """A problem, and the last messages about it."""

    problem: Problem = msgspec.field(name="alarm")
    begins: tuple[float, ...] = ()
    """When the problem began: its newest begins, by the wall clock. A problem may come and go.
    Empty for what does not last."""
    over: float = 0.0
    """When it ended; 0 while it lasts."""
    last_messages: dict[str, LastMessage] = msgspec.field(default_factory=dict, name="known")
    """The last message on each channel: webhook, email or command."""


class Silence(msgspec.Struct, frozen=True, omit_defaults=True):
    """An operator wants no messages about a node, a program or a kind of problem. `until`: the wall
    clock."""

    until: float
    reason: str = ""


PROBLEM_RECORDS: Final[Decoder[ProblemRecord]] = Decoder(ProblemRecord)
SILENCE_RECORDS: Final[Decoder[Silence]] = Decoder(Silence)


def problem_key(key: str, node: str) -> str:
    """The key of a problem's record. The names of files may have bytes that are no text."""
    name = "".join(character if character.isprintable() else " " for character in f"{node}/{key}")
    return PROBLEMS + " ".join(name.split())[:NAME_CHARACTERS_MAX]


def program_of(key: str) -> str:
    """The program that a problem with this key is about; "" if it is about something else."""
    kind, _, name = key.partition(":")
    kinds = ("program", "moved", "rollout", "data", "target", "image", "blobs")
    return name if kind in kinds else ""


def silence_of(problem: Problem, silences: Mapping[str, Silence], *, wall: float) -> Silence | None:
    """The silence for this problem: for its node, its program, its key, or its key without the
    instance (`disk`). That of a host does not hide that programs have left it."""
    node = "" if problem.key.startswith("moved:") else problem.node
    program = program_of(problem.key)
    group = program.partition("/")[0]
    for what in (node, program, group, problem.key, problem.key.partition(":")[0]):
        silence = silences.get(what)
        if silence is not None and silence.until > wall:
            return silence
    return None


TEXT_BYTES_MAX: Final = 3_800
"""ntfy turns a message of more than 4,096 bytes into an attachment, which nobody reads."""
BRIEF_BYTES_MAX: Final = 1_600
NAMES_BYTES_MAX: Final = 300
"""Chat services take 2,000 characters, and some push services 500."""

SHORTENED: Final = "(the full alert was refused: see muster alerts, and muster events)"

_ORDER: Final[tuple[NoticeKind, ...]] = ("began", "worse", "flaps", "happened", "lasts", "over")
"""The order in a message. What a dead host causes comes after the host."""


class Notice(msgspec.Struct, frozen=True):
    """One problem in a message. `lasted_s`: from its begin until now, or until its end. `end`: how
    a program has ended, in lines. `works`: False if it is over because a program or host is
    gone."""

    kind: NoticeKind
    problem: Problem
    lasted_s: float
    end: tuple[str, ...] = ()
    works: bool = True


class Message(msgspec.Struct, frozen=True):
    """An alert for operators. `title` is one line, and contains the first line of `text`. `event`:
    what has happened to a program, for the command of `[alerts]` alone."""

    title: str
    text: str
    news: tuple[Notice, ...] = ()
    event: Mapping[str, object] = {}
    label: str = ""

    @property
    def note(self) -> str:
        """Title and text in one, for a chat or a phone."""
        return "\n".join([self.title, *self.text.splitlines()[1:]])


def compose(label: str, news: Sequence[Notice], *, bytes_max: int = TEXT_BYTES_MAX) -> Message:
    """Make one message of all news: first hosts that have failed, because other problems may follow
    from that, then the worst. `label`: the cluster's."""

    def rank(item: Notice) -> tuple[int, bool, bool]:
        problem = item.problem
        return (
            _ORDER.index(item.kind),
            problem.key != "member",
            problem.severity is not Severity.ERROR,
        )

    ordered = sorted(news, key=rank)
    lines = []
    bytes_left = bytes_max
    for index, item in enumerate(ordered):
        line = _sentence(item)
        if item.problem.next and item.kind != "over":
            line += f"\n  {item.problem.next}"
        line = "\n  ".join([line, *item.end])
        bytes_left -= len(line.encode()) + 1
        if bytes_left < 0 and index:
            lines.append(f"and {len(ordered) - index} more: muster alerts")
            break
        lines.append(line)
    more = f" (and {len(ordered) - 1} more)" if len(ordered) > 1 else ""
    title = f"{label}: {_sentence(ordered[0])}{more}"
    return Message(title, "\n".join(lines), tuple(ordered), label=label)


def shortened(message: Message) -> list[Message]:
    """Ever plainer forms, for a receiver that refuses a message: without the programs' output, with
    only the names of the problems, and with only their number. Each has the news that it shows."""
    if not message.news:
        return []
    brief = [replace(item, end=()) for item in message.news]
    named = [replace(item, problem=_only_named(item.problem)) for item in brief]
    forms = []
    for news, bytes_max in ((brief, BRIEF_BYTES_MAX), (named, NAMES_BYTES_MAX)):
        form = compose(message.label, news, bytes_max=bytes_max)
        shown = tuple(item for item in form.news if _sentence(item) in form.text)
        forms.append(replace(form, text=f"{form.text}\n{SHORTENED}", news=shown))
    text = f"news about {len(brief)} of its problems {SHORTENED}"
    return [*forms, Message(f"{message.label}: {text}", text)]


def _only_named(problem: Problem) -> Problem:
    what = "a host does not answer" if problem.key == "member" else f"problem {problem.key[:80]}"
    return replace(problem, text=f"{what} ({problem.node})" if problem.node else what, next="")


GOOD_NEWS: Final[Mapping[str, str]] = {
    "member": "{node} is back",
    "stopped": "{node} is back",
    "program": "{what} works again",
    "data": "all is well with the data of {what} again",
    "target": "{what} no longer misses its targets",
    "image": "the hosts of {what} have the same image again",
    "quorum": "the cluster has its quorum again",
    "worker": "{node} runs programs again",
    "failover": "{node} has its usual failover time again",
    "keeper": "{node} runs its keeper again",
    "keeper-port": "all hosts reach the keeper of {node} again",
    "outdated": "the {what} of {node} is no longer outdated",
    "check": "the check {what} of {node} is fine again",
    "disk": "the disk {what} of {node} has free space again",
    "memory": "{node} has free memory again",
    "store": "the store of all keys and agents has free space again",
    "alerts": "{node} reaches all receivers of alerts again",
    "fit": "if {what} fails, other hosts have capacity for its programs again",
}
"""How a message begins when such a problem is over. Its own text would read like bad news."""


def _sentence(news: Notice) -> str:
    text = news.problem.text
    lasted = rounded_duration(news.lasted_s)
    kind, _, what = news.problem.key.partition(":")
    if news.kind == "over" and news.works and kind in GOOD_NEWS:
        good = GOOD_NEWS[kind].format(node=news.problem.node, what=what)
        return f"{' '.join(good.split())}, after {lasted}"
    return {
        "happened": text,
        "began": text,
        "worse": f"worse: {text}",
        "flaps": f"comes and goes: {text}",
        "lasts": f"for {lasted} now: {text}",
        "over": f"over after {lasted}: {text}",
    }[news.kind]


def moved(
    name: str, *, previous: str, node: str, why: str, away_s: float, wall: float, lost: str = ""
) -> Problem:
    """A move of a program that nobody asked for. `lost`: which of its data are missing."""
    downtime = rounded_duration(away_s)
    text = f"{name} moved from {previous} to {node}, because {why}: it was away for {downtime}"
    text += f"; {lost}" if lost else ""
    return Problem(f"moved:{name}", previous, Severity.WARNING, text, "", wall - away_s)


def rolled_back(
    name: str, *, number: int, reason: str, returns_to: int, note: str, wall: float
) -> Problem:
    """An automatic rollback from declaration `number`. `note`: what has become of the data."""
    text = (
        f"version {number} of {name} has failed, and it is back at version {returns_to}: {reason}"
    )
    text += f"; {note}" if note else ""
    return Problem(f"rollout:{name}", "", Severity.WARNING, text, f"muster history {name}", wall)


LINES_MAX: Final = 10
LINE_CHARACTERS_MAX: Final = 160


def ended(host: str, how: str, lines: Sequence[str], missing: str) -> tuple[str, ...]:
    """How a program has ended, and what it wrote last. `missing`: why its host does not send the
    lines."""
    first = f"it ended on {host}: {how}"
    if missing:
        return first, f"its last lines are missing here: {missing}"
    shown = [
        "".join(character if character.isprintable() else " " for character in line)
        for line in lines
    ]
    title = "its last lines:" if lines else "it wrote nothing"
    return first, title, *(f"  {line[:LINE_CHARACTERS_MAX]}" for line in shown)
