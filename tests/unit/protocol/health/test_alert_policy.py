"""Which messages about problems operators get, and when: see the stories in `alert_policy.txt`."""

from __future__ import annotations

from pathlib import Path

import pytest

from muster_protocol.effects import DeadlineReached, Effect, Notify
from muster_protocol.health.alert_policy import (
    PROBLEMS_MAX,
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
from muster_protocol.health.problems import (
    PROBLEM_RECORDS,
    TEXT_BYTES_MAX,
    Problem,
    ProblemRecord,
    Silence,
    moved,
)
from muster_protocol.types import Severity
from testkit import stories

STORIES = Path(__file__).with_name("alert_policy.txt")
MINUTE_S = 60.0


class Leaders:
    """Plays a story, in minutes. The store outlives its leaders.

    `disk of web2` begins, with `!` as an error, with `?` for information. `no disk of web2`: it is
    over. `ways webhook email` sets the ways to reach operators. Messages arrive at once, but by a
    way that `fails`. `email refuses A` drops the receiver A, and `email refuses nobody` none. `A is
    unknown`: their server refuses all of them. `web leaves web2`: it moves, because that host died.
    `web: failed` is an event for the command. `own web A`: e-mail about it goes to A.
    """

    def __init__(self) -> None:
        self._stored: dict[str, ProblemRecord] = {}
        self._silences: dict[str, Silence] = {}
        self._ways: tuple[str, ...] = ("email",)
        self._broken: set[str] = set()
        self._refused = ""
        self._unknown: set[str] = set()
        self._own: dict[str, str] = {}
        self._ahead_s = 0.0
        self._policy = self._lead(0.0)

    def play(self, event: str, at: float) -> list[str]:
        words = event.split()
        if words[0] == "clock":  # it is so many hours ahead from now on
            self._ahead_s = float(words[1]) * 60 * MINUTE_S
        now = at * MINUTE_S + self._ahead_s
        match words:
            case ["ways", *ways]:
                self._ways = tuple(ways)
            case ["silence", what, minutes]:
                self._silences[what] = Silence(now + float(minutes) * MINUTE_S)
            case ["next", "leader"]:
                self._policy = self._lead(now)
            case ["settings", "change"]:
                return self._handle(AlertSettings(self._ways, is_changed=True), now)
            case [way, "fails"]:
                self._broken.add(way)
            case [_, "refuses", who]:
                self._refused = "" if who == "nobody" else who
            case [receiver, "is", "unknown"]:
                self._unknown.add(f"email:{receiver}")
            case [way, "works"]:
                self._broken.remove(way)
            case ["own", program, receiver]:
                self._own[program] = f"email:{receiver}"
                self._ways = (*self._ways, f"email:{receiver}")
            case _ if (event := _event(words, now)) is not None:
                return self._handle(event, now)
        return self._handle(AlertSettings(self._ways, self._silences, self._own), now)

    def wait(self, until: float) -> list[tuple[float, list[str]]]:
        done = []
        latest = until * MINUTE_S + self._ahead_s
        while (due := self._policy.deadline) is not None and due <= latest:
            if lines_now := self._handle(DeadlineReached(), due):
                done.append(((due - self._ahead_s) / MINUTE_S, lines_now))
        return done

    def _lead(self, now: float) -> AlertPolicy:
        policy = AlertPolicy("muster", self._stored, now=now)
        policy.handle(AlertSettings(self._ways, self._silences, self._own), now=now)
        return policy

    def _handle(self, event: object, now: float) -> list[str]:
        return [
            line for effect in self._policy.handle(event, now=now) for line in self._do(effect, now)
        ]

    def _do(self, effect: Effect, now: float) -> list[str]:
        if isinstance(effect, StoreRecord):
            if effect.value is None:
                del self._stored[effect.key]
                return ["forget"]
            self._stored[effect.key] = PROBLEM_RECORDS.decode(effect.value)
            return []
        if isinstance(effect, Notify):
            return [f"log: {effect.event}"]
        assert isinstance(effect, Send)
        way = effect.channel
        lines = effect.message.text.splitlines()
        if effect.message.event:
            return [f"MUSTER_ALERT={effect.message.event['alert']}: {lines[0]}"]
        if way in self._broken:
            return [f"{way} in vain", *self._handle(Sent(way, "refused", "look"), now)]
        if way in self._unknown:
            return [f"{way} refused", *self._handle(Sent(way, "550", "look", "550"), now)]
        sent = Sent(way, refused=self._refused)
        return [*(f"{way}: {line}" for line in lines), *self._handle(sent, now)]


def _event(words: list[str], now: float) -> object | None:
    """An event from an evaluator, or from the leader of the programs."""
    match words:
        case [program, "leaves", node]:
            why = "its host was dead, cut off or too busy"
            return Happened(
                moved(program, previous=node, node="web1", why=why, away_s=13, wall=now)
            )
        case [program, word] if program.endswith(":"):
            name = program.rstrip(":")
            return ProgramEvent(name, {"alert": word, "text": f"{name}: {word}"})
        case ["no", sign, "of", node]:
            return ProblemEnded(sign, node.removeprefix("cluster"))
        case [sign, "of", node]:
            severity = {"!": Severity.ERROR, "?": Severity.INFO}.get(node[-1], Severity.WARNING)
            node = node.rstrip("!?").removeprefix("cluster")
            text = f"the {sign} of {node} is full" if node else f"{sign} has failed"
            return ProblemBegan(Problem(sign, node, severity, text, "", now))
    return None


@pytest.mark.parametrize("title", stories.titles(STORIES))
def test_operators_get_alerts(title: str) -> None:
    stories.check(STORIES, title, Leaders)


@pytest.mark.slow
def test_a_flood_of_problems_is_one_readable_message() -> None:
    policy = AlertPolicy("muster", {}, now=0.0)
    policy.handle(AlertSettings(("email",)), now=0.0)
    for number in range(PROBLEMS_MAX + 5):
        severity = Severity.ERROR if number == 700 else Severity.WARNING
        # The name of a file may be any bytes.
        problem = Problem(
            f"disk:/{number}", "n\udcff", severity, f"{number} {'x' * 9_999}", "", 0.0
        )
        policy.handle(ProblemBegan(problem), now=0.0)
    assert policy.deadline == 0.0
    policy.handle(DeadlineReached(), now=0.0)
    (send,) = policy.handle(DeadlineReached(), now=60.0)
    assert send.message.title.startswith("muster: 700 ")
    assert send.message.title.endswith(f"(and {PROBLEMS_MAX - 1} more)")
    first, *_, last = send.message.text.splitlines()
    assert first.startswith("700 ")
    assert last.endswith("more: muster alerts")
    assert len(send.message.text.encode()) < TEXT_BYTES_MAX + 100
