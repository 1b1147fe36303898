"""Evaluates one host: which problems begin, change and end.

Three detectors evaluate each reading: forecasts, threshold rules, and anomalies against the host's
own history. Vital signs that go up together have one *subject*: a host that swaps also waits for
memory. A subject has one problem at most, whose key is its vital sign, such as `memory` or
`disk:/var`. Its text is that of the most severe detector; of equally severe ones, the first of the
list above. So nobody reads twice of one problem.

What is unusual is no fault by itself, so such a problem is only for information.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from muster_protocol.health import exhaustion
from muster_protocol.health.anomalies import SignHistory
from muster_protocol.health.day import Day, Ring
from muster_protocol.health.problems import Problem
from muster_protocol.health.sign_rules import (
    DAY,
    ERROR,
    INFO,
    MINUTE,
    NEXT_STEPS,
    WARNING,
    Limits,
    RuleState,
    is_allowed,
    rules_of,
)
from muster_protocol.health.signs import Reading, format_sign
from muster_protocol.types import Severity
from muster_protocol.units import format_duration_range

SUBJECTS: Final[Mapping[str, str]] = {
    "load": "cpu",
    "pressure.cpu": "cpu",
    "steal": "cpu",
    "swap": "memory",
    "pressure.memory": "memory",
    "commit": "sync",
    "pressure.io": "sync",
    "clock.unsynced": "clock",
}
"""The subject of a vital sign, if that is not the vital sign itself."""

FORECAST_TEXTS: Final[Mapping[str, str]] = {
    "disk": "the disk {what} of {node} will be full in {when}; now it is {value} full",
    "inodes": "the disk {what} of {node} will take no more files in {when}; now it has {value} of "
    "those that fit",
    "memory": "the memory of {node} will be full in {when}; now it is {value} full",
    "files": "{node} will open no more files in {when}; now it has {value} of those that it can",
    "daemon.files": "musterd on {node} will take no more connections in {when}; now it has {value} "
    "of the files open that it may have open",
}
"""The vital signs that have an upper end, and the texts of their forecasts."""

ANOMALY_MARGINS: Final[Mapping[str, float]] = {
    "cpu": 0.15,
    "load": 0.5,
    "memory": 0.1,
    "pressure.cpu": 0.1,
    "pressure.memory": 0.02,
    "pressure.io": 0.1,
    "sync": 0.02,
    "commit": 0.02,
    "daemon.memory": 64.0 * 2**20,
}
"""The vital signs that are compared with their history, and by how much they must leave its range.
Disks are not among them: they reach new heights each day."""

FORECAST_INTERVAL_S: Final = 5 * MINUTE
"""Time between two forecasts: each vital sign that rises takes some milliseconds."""

ANOMALY_CLEAR_AFTER_S: Final = 30 * MINUTE
"""A problem about an unusual value ends when the host has been normal for this time."""

SIGN_EXPIRY_S: Final = 10 * MINUTE
"""A vital sign that is missing for so long, such as a disk that was taken out, has no problem."""

SEVERITY_ORDER: Final = (INFO, WARNING, ERROR)

FORECAST_SEVERITIES: Final = ((2 * 3_600.0, ERROR), (DAY, WARNING))
"""The severity of a forecast: (seconds until something is full, severity). If it takes longer, the
forecast is for information only."""


FORECAST, RULE, ANOMALY = range(3)
"""The detectors. Of equally severe findings, that of the first one gives the text."""


class SignFinding(msgspec.Struct, frozen=True):
    """The result of one detector for one vital sign. It counts until the time `until`."""

    severity: Severity
    text: str
    until: float


class HostEvaluator:
    """Finds the problems of one host. `day`: its readings, for plots."""

    def __init__(self, node: str) -> None:
        self.day = Day()
        self.limits: Limits = {}
        self.problems: dict[str, Problem] = {}
        """What is wrong now, by key, with the present figures."""
        self._node = node
        self._read_at: dict[str, float] = {}
        """When each vital sign was read."""
        self._rule_states: dict[str, list[RuleState]] = {}
        self._histories = {
            sign: SignHistory(least=least) for sign, least in ANOMALY_MARGINS.items()
        }
        self._peaks: dict[str, Ring] = {}
        """Of the vital signs that have an upper end."""
        self._forecast_at = -FORECAST_INTERVAL_S
        self._findings: dict[tuple[int, str], SignFinding] = {}
        """The findings by detector and vital sign."""

    def handle(self, reading: Reading, *, now: float, wall: float) -> None:
        """Evaluate a reading, and update `problems`. `wall`: the wall clock, for operators."""
        self.day.add(reading, now=now)
        self._forget_gone(reading, now)
        self._record_peaks(reading, now)
        self._apply_rules(reading, now)
        if now - self._forecast_at >= FORECAST_INTERVAL_S:
            self._forecast_at = now
            self._forecast(reading, now)
        self._detect_anomalies(reading, now)
        self.problems = dict(self._merged(now, wall))

    def _forget_gone(self, reading: Reading, now: float) -> None:
        self._read_at.update(dict.fromkeys(reading, now))
        for sign in [sign for sign, at in self._read_at.items() if now - at > SIGN_EXPIRY_S]:
            del self._read_at[sign]
            self._rule_states.pop(sign, None)

    def _record_peaks(self, reading: Reading, now: float) -> None:
        self._peaks = {sign: ring for sign, ring in self._peaks.items() if not ring.is_past(now)}
        for sign, value in reading.items():
            if sign.partition(":")[0] in FORECAST_TEXTS:
                self._peaks.setdefault(sign, exhaustion.ring_of_peaks()).add(value, now=now)

    # --- detectors ----------------------------------------------------------------------------

    def _apply_rules(self, reading: Reading, now: float) -> None:
        for sign, value in reading.items():
            rules = rules_of(sign, self.limits)
            states = self._rule_states.setdefault(sign, [RuleState(rule) for rule in rules])
            for state, rule in zip(states, rules, strict=True):
                state.observe(value, rule, now=now)
        for sign, states in self._rule_states.items():
            firing = [state for state in states if state.is_firing]
            if firing:  # the rules of a vital sign end with the most severe
                rule = firing[-1].rule
                value = firing[-1].value
                text = self._text_of(rule.text, sign, value)
                if not firing[-1].is_bad and "{value}" in rule.text and sign in reading:
                    value_now = format_sign(sign, reading[sign])
                    text = f"{text.replace(' is ', ' was ', 1)}; now: {value_now}"
                self._findings[RULE, sign] = SignFinding(rule.severity, text, now)

    def _forecast(self, reading: Reading, now: float) -> None:
        for sign, value in reading.items():
            template = FORECAST_TEXTS.get(sign.partition(":")[0])
            if template is None or is_allowed(sign, value, self.limits):
                continue
            forecast = exhaustion.forecast(self.day, sign, now=now, peaks=self._peaks[sign])
            if forecast:
                when = format_duration_range(forecast.earliest_s, forecast.latest_s)
                text = self._text_of(template, sign, value, when=when)
                matching = (
                    level for limit_s, level in FORECAST_SEVERITIES if forecast.earliest_s < limit_s
                )
                severity = next(matching, INFO)
                is_disk = sign.partition(":")[0] in ("disk", "inodes")
                if is_disk and not any(self._peaks[sign].between(0.0, now - DAY)):
                    severity = INFO  # it may be the nightly backup
                before = self._findings.get((FORECAST, sign))
                if before and is_more_severe(before, severity):
                    severity = before.severity  # else it would change with each forecast
                self._findings[FORECAST, sign] = SignFinding(
                    severity, text, now + 3 * FORECAST_INTERVAL_S
                )

    def _detect_anomalies(self, reading: Reading, now: float) -> None:
        for sign, history in self._histories.items():
            anomaly = history.observe(reading[sign], now=now) if sign in reading else None
            # Either the first unusual hour for a day, or the problem about it still lasts.
            if anomaly and (anomaly.is_new or (ANOMALY, sign) in self._findings):
                text = anomaly.sentence(sign, self._node, history.days)
                self._findings[ANOMALY, sign] = SignFinding(INFO, text, now + ANOMALY_CLEAR_AFTER_S)

    # --- problems -----------------------------------------------------------------------------

    def _merged(self, now: float, wall: float) -> Iterator[tuple[str, Problem]]:
        """Merge the findings into one problem for each subject."""
        self._findings = {
            key: self._findings[key]
            for key in sorted(self._findings)
            if self._findings[key].until >= now and key[1] in self._read_at
        }
        most_severe: dict[str, tuple[str, SignFinding]] = {}
        for (_, sign), finding in self._findings.items():
            name, colon, what = sign.partition(":")
            key = SUBJECTS.get(name, name) + colon + what
            if key not in most_severe or is_more_severe(finding, most_severe[key][1].severity):
                most_severe[key] = sign, finding
        for key, (sign, finding) in most_severe.items():
            name, _, what = sign.partition(":")
            since = self.problems[key].since if key in self.problems else wall
            step = NEXT_STEPS[name].format(node=self._node, what=shlex.quote(what))
            yield key, Problem(key, self._node, finding.severity, finding.text, step, since)

    def _text_of(self, template: str, sign: str, value: float = 0.0, *, when: str = "") -> str:
        what = sign.partition(":")[2]
        value_shown = format_sign(sign, value)
        return template.format(node=self._node, what=what, value=value_shown, when=when)


def problems_if_lasting(node: str, reading: Reading, limits: Limits) -> Mapping[str, Problem]:
    """The problems, by key, of a host that stays as in this one reading. They are what its health
    monitor would find, so that nobody needs another rule."""
    evaluator = HostEvaluator(node)
    evaluator.limits = limits
    for now in (0.0, 2 * DAY):
        evaluator.handle(reading, now=now, wall=now)
    return evaluator.problems


def is_more_severe(finding: SignFinding, severity: Severity) -> bool:
    """Whether a finding is more severe than this."""
    return SEVERITY_ORDER.index(finding.severity) > SEVERITY_ORDER.index(severity)
