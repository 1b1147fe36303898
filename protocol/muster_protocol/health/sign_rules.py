"""Threshold rules: what is wrong with a host by common experience, whatever it did before.

A row of `RULES` says when a problem begins and ends, and how it reads; `NEXT_STEPS` says what to
do. A value is bad from `begins` on until it comes back to `ends`, so one that moves around a
threshold causes one problem (hysteresis). The problem begins when the value has been bad for
`hold_s`, and ends when it has been good for `rest_s`.

The thresholds follow those of Netdata and of the Prometheus mixin for hosts, where these agree. A
busy host is no sick host: nothing here complains of a processor that works, or of swap space that
is full and at rest. Those are visible by what waits for them, which the kernel measures
("pressure").

**Custom thresholds.** An administrator may set a *limit* at which a vital sign's problem begins:
`disk:/backup` at 99 %. An error then begins where it always does, but never before this limit.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.health.signs import VITAL_SIGNS, format_sign
from muster_protocol.types import Severity

DISK_HANG_S: Final = 5.0
"""A sync of the journal that lasts so long is a problem at once. Clients' writes time out after
twice this time, long before the vital sign `sync` reports it."""

MINUTE = 60.0
DAY = 86_400.0
INFO = Severity.INFO
WARNING = Severity.WARNING
ERROR = Severity.ERROR
"""A warning becomes a fault if nobody acts; an error is one now."""


class ProblemRule(msgspec.Struct, frozen=True, kw_only=True):
    """When a problem about one vital sign begins and ends, and its text. If `begins` is below
    `ends`, low values are the bad ones. In `text`, `{node}` is the host, `{what}` the instance of
    the vital sign (`/var`), and `{value}` its value with the unit."""

    sign: str
    severity: Severity
    begins: float
    ends: float
    hold_s: float
    rest_s: float = 5 * MINUTE
    text: str


_DISK = "the disk {what} of {node} is {value} full"
_INODES = "the disk {what} of {node} has {value} of the files that fit"
_MEMORY = "the memory of {node} is {value} full"
_STALLED = "everything on {node} waits for memory {value} of the time"
_EXPIRES = "the certificate {what} of {node} expires in {value}"

RULES: Final = (
    ProblemRule(sign="disk", severity=WARNING, begins=0.90, ends=0.87, hold_s=5 * MINUTE,
                text=_DISK),
    ProblemRule(sign="disk", severity=ERROR, begins=0.97, ends=0.95, hold_s=MINUTE, text=_DISK),
    ProblemRule(sign="inodes", severity=WARNING, begins=0.90, ends=0.87, hold_s=5 * MINUTE,
                text=_INODES),
    ProblemRule(sign="inodes", severity=ERROR, begins=0.97, ends=0.95, hold_s=MINUTE, text=_INODES),
    ProblemRule(sign="killed", severity=ERROR, begins=0.01, ends=0, hold_s=0, rest_s=30 * MINUTE,
                text="{node} ran out of memory, and the kernel killed processes"),
    ProblemRule(sign="memory", severity=WARNING, begins=0.92, ends=0.87, hold_s=10 * MINUTE,
                text=_MEMORY),
    ProblemRule(sign="memory", severity=ERROR, begins=0.98, ends=0.95, hold_s=2 * MINUTE,
                text=_MEMORY),
    ProblemRule(sign="pressure.memory", severity=WARNING, begins=0.10, ends=0.05, hold_s=5 * MINUTE,
                text=_STALLED),
    ProblemRule(sign="pressure.memory", severity=ERROR, begins=0.40, ends=0.20, hold_s=MINUTE,
                text=_STALLED),
    ProblemRule(sign="pressure.io", severity=WARNING, begins=0.60, ends=0.40, hold_s=30 * MINUTE,
                text="everything on {node} waits for a disk {value} of the time"),
    ProblemRule(sign="sync", severity=WARNING, begins=0.25, ends=0.10, hold_s=10 * MINUTE,
                text="the disk of {node} needs {value} until it has a write"),
    ProblemRule(sign="sync", severity=ERROR, begins=10, ends=1, hold_s=MINUTE,
                text="the disk of {node} hangs: it has taken no write for {value}"),
    ProblemRule(sign="pressure.cpu", severity=INFO, begins=0.80, ends=0.50, hold_s=15 * MINUTE,
                text="processes on {node} wait for a free processor {value} of the time"),
    ProblemRule(sign="steal", severity=WARNING, begins=0.10, ends=0.05, hold_s=15 * MINUTE,
                text="other virtual machines take {value} of the CPU time of {node}"),
    ProblemRule(sign="files", severity=WARNING, begins=0.80, ends=0.70, hold_s=5 * MINUTE,
                text="{node} has {value} of the files open that it can have open"),
    ProblemRule(sign="network.errors", severity=WARNING, begins=10, ends=1, hold_s=10 * MINUTE,
                text="the network card {what} of {node} loses packets: {value}"),
    ProblemRule(sign="network.lost", severity=WARNING, begins=0.05, ends=0.02, hold_s=5 * MINUTE,
                text="the network of {node} loses packets: {value} of its pings get no answer"),
    ProblemRule(sign="clock", severity=WARNING, begins=0.5, ends=0.1, hold_s=10 * MINUTE,
                text="the clock of {node} is off by {value}"),
    ProblemRule(sign="clock.unsynced", severity=WARNING, begins=1, ends=0, hold_s=DAY, rest_s=0,
                text="nothing has set the clock of {node} for a day"),
    ProblemRule(sign="units.failed", severity=WARNING, begins=1, ends=0, hold_s=2 * MINUTE,
                rest_s=0, text="systemd units that have failed on {node}: {value}"),
    ProblemRule(sign="raid.missing", severity=ERROR, begins=1, ends=0, hold_s=0, rest_s=0,
                text="disks that the RAID array {what} of {node} lacks: {value}"),
    ProblemRule(sign="certificate", severity=WARNING, begins=10 * DAY, ends=12 * DAY, hold_s=0,
                rest_s=0, text=_EXPIRES),
    ProblemRule(sign="certificate", severity=ERROR, begins=2 * DAY, ends=3 * DAY, hold_s=0,
                rest_s=0, text=_EXPIRES),
    ProblemRule(sign="certificate", severity=ERROR, begins=0, ends=1, hold_s=0, rest_s=0,
                text="the certificate {what} of {node} has expired"),
    ProblemRule(sign="daemon.files", severity=WARNING, begins=0.80, ends=0.70, hold_s=5 * MINUTE,
                text="musterd on {node} has {value} of the files open that it may have open"),
    ProblemRule(sign="daemon.late", severity=WARNING, begins=0.25, ends=0.10, hold_s=5 * MINUTE,
                text="musterd on {node} gets its CPU time {value} too late"),
)  # fmt: skip
"""Of two rows for one vital sign, the later one is the more severe."""

Limits = Mapping[str, float]
"""The limits of one host by vital sign, with or without the instance."""


def limits_of(given: Mapping[str, object]) -> dict[str, float]:
    """The limits in the settings. Errors: UsageError."""
    limits = {}
    signs = dict.fromkeys(rule.sign for rule in RULES)
    for sign, value in given.items():
        name = sign.partition(":")[0]
        if name not in signs:
            raise UsageError(f"there is no vital sign {sign!r}, only {', '.join(signs)}")
        unit = VITAL_SIGNS[name].unit
        text = str(value)
        is_fraction = unit == "share"
        number = re.fullmatch(r"\d+(\.\d+)?", text.removesuffix("%").rstrip())
        scale = 100 if is_fraction else 1
        highest = 1 if is_fraction else math.inf
        limits[sign] = float(number[0]) / scale if number else 0.0
        if text.endswith("%") != is_fraction or not 0 < limits[sign] <= highest:
            what = 'a percentage, such as "95 %"' if is_fraction else f"a number ({unit})"
            raise UsageError(f"the limit of {sign} must be {what}, not {value!r}")
    return limits


def rules_of(sign: str, limits: Limits) -> list[ProblemRule]:
    """The rules for a vital sign of a host that has these limits."""
    name = sign.partition(":")[0]
    rules = [rule for rule in RULES if rule.sign == name]
    limit = limits.get(sign, limits.get(name))
    if limit is None:
        return rules
    reason = f" (its limit is {format_sign(sign, limit)})"
    rules = [replace(rule, text=rule.text + reason) for rule in rules]
    is_high = rules[0].begins > rules[0].ends  # otherwise, low values are the bad ones
    worse = max if is_high else min
    ends = limit * (0.999 if is_high else 1.001)
    return [replace(rules[0], begins=limit, ends=ends)] + [
        replace(rule, begins=worse(limit, rule.begins), ends=worse(ends, rule.ends))
        for rule in rules[1:]
    ]


def is_allowed(sign: str, value: float, limits: Limits) -> bool:
    """Whether the administrator has raised this vital sign's limit, and the value is below it."""
    rules = rules_of(sign, limits)
    if not rules:
        return False
    default = rules_of(sign, {})[0]
    return rules[0].begins > max(default.begins, value)


_MEMORY_USERS = "see what uses it, on {node}: ps -eo rss,comm --sort=-rss | head"
_CPU_USERS = "see what uses the CPU, on {node}: top"
_DISK_USERS = "see who reads and writes, on {node}: iotop -oPa"
_OPENERS = "see who has them open, on {node}: lsof -n | cut -c1-16 | sort | uniq -c | sort -n"
_NTP = "set the clock by NTP, on {node}: timedatectl set-ntp true"

NEXT_STEPS: Final[Mapping[str, str]] = {
    "cpu": _CPU_USERS,
    "load": _CPU_USERS,
    "pressure.cpu": _CPU_USERS,
    "steal": "ask whoever runs the virtual machine, or move it",
    "memory": _MEMORY_USERS,
    "pressure.memory": _MEMORY_USERS,
    "killed": "see which, on {node}: journalctl -k --grep 'out of memory'",
    "disk": "see what is large, on {node}: du -xh {what} | sort -h | tail -20",
    "inodes": "see where many files are, on {node}: du -x --inodes {what} | sort -n | tail -20",
    "pressure.io": _DISK_USERS,
    "sync": _DISK_USERS,
    "commit": _DISK_USERS,
    "files": _OPENERS,
    "network.errors": "check the cable and the switch; on {node}: ip -s link show {what}",
    "network.lost": "check its cable, switch port or Wi-Fi; on {node}: ip -s link",
    "clock": _NTP,
    "clock.unsynced": _NTP,
    "units.failed": "see which, on {node}: systemctl --failed",
    "raid.missing": "replace the disk before another one fails; on {node}: cat /proc/mdstat",
    "certificate": "renew it, and see why that did not happen by itself",
    "daemon.files": "see which program keeps connections open, on {node}: "
    "ss -xpH | grep -o 'pid=[0-9]*' | sort | uniq -c | sort -n",
    "daemon.late": _CPU_USERS,
    "daemon.memory": "restart it when that suits you, on {node}: systemctl restart musterd",
}
"""The operator's next step, by vital sign. It is the same for all detectors."""


class RuleState:
    """Whether a rule holds for one vital sign of one host."""

    def __init__(self, rule: ProblemRule) -> None:
        self.rule = rule
        self.is_firing = False
        self.value = 0.0
        """The newest bad value."""
        self.is_bad = False
        self._changed_at = 0.0
        """When the value became bad, or good again."""

    def observe(self, value: float, rule: ProblemRule, *, now: float) -> None:
        """Add a value of the vital sign, and decide whether the rule holds. `rule`: with new
        thresholds."""
        self.rule = rule
        is_low_bad = self.rule.begins < self.rule.ends
        direction = -1.0 if is_low_bad else 1.0
        is_bad = direction * value >= direction * self.rule.begins or (
            self.is_bad and direction * value > direction * self.rule.ends
        )
        if is_bad != self.is_bad:
            self.is_bad = is_bad
            self._changed_at = now
        if is_bad:
            self.value = value
        if now - self._changed_at >= (self.rule.hold_s if is_bad else self.rule.rest_s):
            self.is_firing = is_bad
