"""Evaluating a host, shown by its problems."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from types import MappingProxyType

import pytest

from muster_protocol.errors import UsageError
from muster_protocol.health.evaluation import SUBJECTS, HostEvaluator, problems_if_lasting
from muster_protocol.health.exhaustion import forecast
from muster_protocol.health.sign_rules import NEXT_STEPS, RULES, Limits, ProblemRule, limits_of
from muster_protocol.health.signs import VITAL_SIGNS, Reading

MINUTE = 60.0
HOUR = 3_600.0
DAY = 86_400.0
WALL = 1_800_000_000.0
NO_LIMITS: Limits = MappingProxyType({})


class Host:
    """A host that is read every `step_s`, and what was said of it: `+` begins, `-` ends."""

    def __init__(self, step_s: float = 60.0) -> None:
        self.evaluator = HostEvaluator("web2")
        self.now = 0.0
        self.changes: list[str] = []
        self._step_s = step_s

    def run(
        self, for_s: float, read: Callable[[float], Reading], limits: Limits = NO_LIMITS
    ) -> list[str]:
        """Let time pass. `read` gets the time since the beginning of this run."""
        self.evaluator.limits = limits
        began = self.now
        expected = len(self.changes)
        while self.now < began + for_s:
            self.now += self._step_s
            reading = read(self.now - began)
            wall = WALL + self.now
            before = self.evaluator.problems
            self.evaluator.handle(reading, now=self.now, wall=wall)
            after = self.evaluator.problems
            self.changes += [
                f"+ {problem.severity}: {problem.text}"
                for key, problem in after.items()
                if key not in before or before[key].severity != problem.severity
            ]
            self.changes += [f"- {key}" for key in before if key not in after]
        return self.changes[expected:]


def healthy(draw: random.Random) -> Callable[[float], Reading]:
    """A host that works: busy hours, a backup each night, a disk that grows by 1 % a day."""

    def read(at: float) -> Reading:
        is_busy = at % DAY > DAY / 2
        is_backup = at % DAY < 20 * MINUTE
        return {
            "cpu": min(1.0, abs(draw.gauss(0.5 if is_busy else 0.1, 0.1)) + 0.4 * is_backup),
            "load": abs(draw.gauss(0.8 if is_busy else 0.2, 0.2)),
            "memory": draw.gauss(0.62 if is_busy else 0.55, 0.01),
            "swap": 1.0,
            "killed": 0.0,
            "pressure.io": abs(draw.gauss(0.3 if is_backup else 0.01, 0.01)),
            "disk:/var": 0.6 + 0.01 * at / DAY + 0.03 * (at % DAY) / DAY,
            "clock": draw.gauss(0.0, 0.002),
            "units.failed": 0.0,
            "certificate:/etc/ssl/web.pem": 60 * DAY - at,
            "sync": abs(draw.gauss(0.004, 0.002)),
        }

    return read


@pytest.mark.slow
def test_a_healthy_host_is_quiet_for_three_days() -> None:
    host = Host(step_s=120.0)
    assert host.run(3 * DAY, healthy(random.Random(1))) == []


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: f"{rule.sign}-{rule.severity}")
def test_a_rule_begins_and_ends_at_its_bounds(rule: ProblemRule) -> None:
    """After its hold time and not before, with a sentence that has no gaps."""
    sign = f"{rule.sign}:md0" if "{what}" in rule.text else rule.sign
    host = Host(step_s=max(10.0, rule.hold_s / 100))
    good = rule.ends + (rule.ends - rule.begins) * 0.01

    def is_on() -> bool:
        key = ":".join([SUBJECTS.get(rule.sign, rule.sign), *sign.split(":")[1:]])
        problem = host.evaluator.problems.get(key)
        assert problem is None or "{" not in problem.text + problem.next
        has_text = problem is not None and rule.text.rpartition("}")[2] in problem.text
        return has_text and problem.severity == rule.severity

    host.run(MINUTE, lambda _: {sign: good})
    assert not is_on()
    host.run(rule.hold_s, lambda _: {sign: rule.begins})
    assert rule.hold_s == 0.0 or not is_on()
    host.run(10.0, lambda _: {sign: rule.begins})
    assert is_on()
    host.run(rule.rest_s + 10.0, lambda _: {sign: good})
    assert not is_on()


def test_a_problem_about_a_value_that_is_good_again_says_so() -> None:
    host = Host()
    host.run(11 * MINUTE, lambda _: {"memory": 0.94})
    host.run(2 * MINUTE, lambda _: {"memory": 0.29})
    assert host.evaluator.problems["memory"].text == "the memory of web2 was 94 % full; now: 29 %"


def test_a_value_that_moves_around_a_bound_causes_one_problem() -> None:
    host = Host()
    expected = host.run(5 * HOUR, lambda at: {"disk:/var": 0.911 if at % 600 < 300 else 0.881})
    assert expected == ["+ warning: the disk /var of web2 is 88 % full"]


def test_a_command_to_copy_takes_any_path() -> None:
    host = Host()
    host.run(HOUR, lambda _: {"disk:/media/My Disk": 0.99})
    assert "du -xh '/media/My Disk' |" in host.evaluator.problems["disk:/media/My Disk"].next


def test_names_in_the_tables_are_those_of_signs() -> None:
    assert {rule.sign for rule in RULES} | NEXT_STEPS.keys() | SUBJECTS.keys() <= VITAL_SIGNS.keys()
    assert {rule.sign for rule in RULES} <= NEXT_STEPS.keys()


@pytest.mark.slow
def test_a_leak_is_announced_with_its_end() -> None:
    """The memory fills within eight hours. The problem comes back only when it is more severe."""
    host = Host()
    host.run(25 * HOUR, lambda _: {"memory": 0.5})
    assert host.run(7.9 * HOUR, lambda at: {"memory": 0.5 + 0.5 * at / (8 * HOUR)}) == [
        "+ warning: the memory of web2 will be full in 2 to 5 hours; now it is 77 % full",
        "+ error: the memory of web2 will be full in 1 to 4 hours; now it is 84 % full",
    ]


@pytest.mark.slow
def test_a_forecast_covers_the_end_in_spite_of_noise() -> None:
    draw = random.Random(2)
    host = Host(step_s=120.0)

    def read(at: float) -> Reading:
        return {"disk:/var": 0.5 + 0.4 * at / DAY + draw.gauss(0, 0.005)}

    host.run(DAY, lambda _: {"disk:/var": 0.5})
    assert len(host.run(DAY, read)) <= 2  # for information, then as a warning
    found = forecast(host.evaluator.day, "disk:/var", now=host.now)
    assert found is not None
    assert found.earliest_s < DAY / 4 < found.latest_s < 2 * found.earliest_s


@pytest.mark.slow
@pytest.mark.parametrize("every_s", [DAY, 7 * DAY])
def test_a_backup_is_announced_if_it_grows_much(every_s: float) -> None:
    """The host is new at the first one, so only its memory counts. The second one needs a little
    more space, and ends later. The third one nearly fills the disk."""
    host = Host()

    def backup(space: float, begins_s: float) -> list[str]:
        def read(at: float) -> Reading:
            share = 0.55 + space * (at - begins_s) / HOUR * (begins_s <= at < begins_s + HOUR)
            return {"disk:/var": share, "inodes:/var": share, "memory": share}

        host.now += every_s - DAY  # the days between tell nothing new
        return [expected for expected in host.run(DAY, read) if "+ error" in expected]

    (expected,) = backup(0.3, 20 * HOUR)
    assert "memory" in expected
    assert backup(0.303, 21 * HOUR) == []
    assert len(backup(0.4, 20 * HOUR)) == 3


@pytest.mark.parametrize(
    ("usual", "now", "expected"),
    [
        ((0.3, 0.38), (0.71, 0.71), "is higher than ever in the last 6 days: 57 %, at most 38 %"),
        ((0.3, 0.38), (0.02, 0.02), "is lower than ever in the last 6 days: 11 %, at least 30 %"),
        ((0.0, 0.9), (0.6, 0.8), "does not go down as in each hour of the last 6 days: at least "),
    ],
)
def test_what_a_sign_never_did_is_reported_once(
    usual: tuple[float, float], now: tuple[float, float], expected: str
) -> None:
    def hourly(low: float, high: float) -> Callable[[float], Reading]:
        return lambda at: {"cpu": low + (high - low) * (at % HOUR) / HOUR}

    host = Host(step_s=120.0)
    assert host.run(6 * DAY, hourly(*usual)) == []
    begins, ends = host.run(20 * HOUR, hourly(*now))
    assert begins.startswith(f"+ info: web2: the CPU time in use {expected}")
    assert ends == "- cpu"


def test_a_disk_that_is_gone_has_no_problem() -> None:
    host = Host()
    host.run(HOUR, lambda _: {"disk:/mnt": 0.99})
    assert host.run(HOUR, lambda _: {"cpu": 0.1}) == ["- disk:/mnt"]


@pytest.mark.parametrize(
    ("limits", "share", "expected"),
    [
        ({"disk:/backup": "99 %"}, 0.985, []),
        (
            {"disk:/backup": "99 %"},
            0.99,
            ["+ error: the disk /backup of web2 is 99 % full (its limit is 99 %)"],
        ),
        (
            {"disk": "95%"},
            0.96,
            ["+ warning: the disk /backup of web2 is 96 % full (its limit is 95 %)"],
        ),
        ({"disk": "95%", "disk:/backup": "98.5 %"}, 0.98, []),
        (
            {"disk": "60 %"},
            0.7,
            ["+ warning: the disk /backup of web2 is 70 % full (its limit is 60 %)"],
        ),
        ({"disk:/var": "99 %"}, 0.96, ["+ warning: the disk /backup of web2 is 96 % full"]),
    ],
)
def test_a_problem_begins_at_the_administrators_limit(
    limits: Mapping[str, object], share: float, expected: list[str]
) -> None:
    """An error begins where it always does, but not before that."""
    host = Host()
    own = limits_of(limits)
    assert host.run(HOUR, lambda _: {"disk:/backup": share}, own)[-1:] == expected
    ended = [f"- {'disk:/backup'}"] * len(expected)
    assert host.run(HOUR, lambda _: {"disk:/backup": 0.59}, own) == ended


def test_a_new_limit_counts_at_once() -> None:
    host = Host()
    host.run(HOUR, lambda _: {"memory": 0.94})
    assert host.run(HOUR, lambda _: {"memory": 0.94}, {"memory": 0.97}) == ["- memory"]


def test_a_certificate_of_six_days_may_have_a_limit() -> None:
    host = Host()
    limits = limits_of({"certificate": 86_400})
    assert host.run(HOUR, lambda _: {"certificate:/a.pem": 3 * DAY}, limits) == []
    (expected,) = host.run(HOUR, lambda _: {"certificate:/a.pem": 0.9 * DAY}, limits)
    assert expected.startswith("+ error: the certificate /a.pem of web2 expires in 22 hours")
    assert host.run(HOUR, lambda _: {"certificate:/a.pem": 6 * DAY}, limits) != []


def test_nothing_is_forecast_below_a_raised_limit() -> None:
    """A disk that fills up to 97 % each night is no news."""
    host = Host()
    host.run(25 * HOUR, lambda _: {"memory": 0.5})
    limits = {"memory": 0.98}
    assert host.run(7.5 * HOUR, lambda at: {"memory": 0.5 + 0.5 * at / (8 * HOUR)}, limits) == []


@pytest.mark.parametrize(
    ("sign", "value", "why"),
    [
        ("dsk", "9 %", "there is no vital sign 'dsk', only disk, inodes, killed, memory, "),
        ("cpu", "9 %", "there is no vital sign 'cpu', only disk, "),
        ("disk:/", 99, 'the limit of disk:/ must be a percentage, such as "95 %", not 99'),
        ("disk", "101 %", "the limit of disk must be a percentage, "),
        ("disk", "0 %", "the limit of disk must be a percentage, "),
        ("clock", "2 %", "the limit of clock must be a number (seconds), not '2 %'"),
        ("clock", True, "the limit of clock must be a number (seconds), not True"),
    ],
)
def test_a_limit_without_sense_is_refused(sign: str, value: object, why: str) -> None:
    with pytest.raises(UsageError) as refused:
        limits_of({sign: value})
    assert str(refused.value).startswith(why)


def test_a_single_reading_is_evaluated_as_if_it_lasted() -> None:
    """So the doctor needs no rules of its own where no daemon runs."""
    reading = {"disk:/var": 0.98, "disk:/srv": 0.92, "sync": 0.3, "clock": 0.4}
    found = problems_if_lasting("web2", reading, {"disk:/srv": 0.95})
    assert list(found) == ["disk:/var", "sync"]
    assert found["disk:/var"].text == "the disk /var of web2 is 98 % full"
