"""The result of a check: a verdict, the facts, and a fix."""

from __future__ import annotations

import enum
from typing import Final

import msgspec

from muster_protocol.types import Severity


class CheckVerdict(enum.StrEnum):
    """The verdicts, in the order in which they are shown."""

    FAIL = "FAIL"
    """It does not work, or will not when it is needed."""
    WARN = "WARN"
    """It works, but needs attention."""
    OK = "OK"
    SKIP = "SKIP"
    """Not checked, and why."""


class Finding(msgspec.Struct, frozen=True):
    """One line of the report. `subject`: the node that it is about, if that is not this one. `fix`:
    what to do. WARN and FAIL always have a fix."""

    check: str
    verdict: CheckVerdict
    what: str
    fix: str = ""
    subject: str = ""


CHECKS: Final = (
    "config", "secret", "control-group", "name", "addresses", "daemon", "port", "state-dir",
    "disk-space", "disk-sync", "wall-clock", "firewall", "selinux", "status", "applied", "quorum",
    "release", "keepers", "tcp", "cluster", "udp", "mtu", "way-back", "clock-skew", "settings",
    "fast-failover",
)  # fmt: skip
"""All checks, as docs/reference/doctor-checks.md explains them. The findings have this order."""


def ok(check: str, what: str, subject: str = "") -> Finding:
    return Finding(check, CheckVerdict.OK, what, "", subject)


def skip(check: str, reason: str, subject: str = "") -> Finding:
    return Finding(check, CheckVerdict.SKIP, reason, "", subject)


def warn(check: str, what: str, fix: str, subject: str = "") -> Finding:
    return Finding(check, CheckVerdict.WARN, what, fix, subject)


def fail(check: str, what: str, fix: str, subject: str = "") -> Finding:
    return Finding(check, CheckVerdict.FAIL, what, fix, subject)


OF_PROBLEMS: Final = {
    "disk": "disk-space",
    "inodes": "disk-space",
    "sync": "disk-sync",
    "name": "name",
    "member": "tcp",
    "stopped": "tcp",
    "packets": "udp",
    "keeper": "keepers",
    "keeper-port": "keepers",
    "clock": "clock-skew",
}
"""The checks that report a problem, by its kind. `status` reports all others."""


def of_problem(key: str, severity: Severity, text: str, next_step: str) -> Finding:
    """A problem of the health monitor, in its own words. One that is only good to know is OK."""
    verdict = {Severity.ERROR: CheckVerdict.FAIL, Severity.WARNING: CheckVerdict.WARN}
    check = OF_PROBLEMS.get(key.partition(":")[0], "status")
    return Finding(check, verdict.get(severity, CheckVerdict.OK), text, next_step)
