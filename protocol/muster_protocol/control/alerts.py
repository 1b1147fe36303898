"""The control methods about problems and their alerts. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Final, Literal

import msgspec

from muster_protocol.control.bases import ADMIN, VIEW, DoneResult, Method, NoParams, Params, Result
from muster_protocol.health.problems import NAME_CHARACTERS_MAX


class SilenceParams(Params, frozen=True, kw_only=True):
    """`what`: a node, a program, or the key of a problem, with or without its instance. `for_s`: 0
    ends the silence."""

    what: Annotated[str, msgspec.Meta(pattern=r"^[^\0]+\Z", max_length=NAME_CHARACTERS_MAX)]
    for_s: Annotated[float, msgspec.Meta(ge=0, le=1e9)]
    reason: Annotated[str, msgspec.Meta(max_length=500)] = ""


class DeliveryRow(Result, frozen=True, kw_only=True):
    """An alert was sent. `way`: on which channel. `age_s`: since the newest message."""

    way: str
    age_s: float


class ProblemRow(Result, frozen=True, kw_only=True):
    """A problem. `state`: `over` if it has ended lately. `times`: how often it began in the last
    hour, up to 4. `told`: the alerts that were sent. `silenced_s`: how much longer it is
    silenced."""

    key: str
    node: str
    severity: str
    text: str
    next: str
    state: Literal["lasts", "over"]
    age_s: float
    times: int
    told: list[DeliveryRow]
    silenced_s: float


class SilenceRow(Result, frozen=True, kw_only=True):
    """A silence that is in force."""

    what: str
    left_s: float
    reason: str


class AlertsResult(Result, frozen=True, kw_only=True):
    """`alarms`: the problems. `ways`: the alert channels of the answering node, if it leads.
    `why_unknown`: why it does not know which alerts were sent, and what is silenced; "" if it
    does."""

    schema: str = "muster.alerts/1"
    alarms: list[ProblemRow]
    silences: list[SilenceRow]
    ways: list[str]
    why_unknown: str = ""


class TriedRow(Result, frozen=True, kw_only=True):
    """The outcome of a test alert on one channel (`way`). `why` it failed, or did not reach all
    receivers, and a `hint` that helps; both may be ""."""

    way: str
    has_arrived: bool
    why: str
    hint: str


class AlertsTestResult(Result, frozen=True, kw_only=True):
    """A row for each channel that is set on the answering node."""

    schema: str = "muster.alerts-test/1"
    node: str
    tried: list[TriedRow]


ALERT_METHODS: Final[Mapping[str, Method]] = {
    "alerts": Method(
        "read",
        VIEW,
        NoParams,
        AlertsResult,
        "List the current problems, the alerts that were sent, and the silences.",
    ),
    "alerts.test": Method(
        "command",
        ADMIN,
        NoParams,
        AlertsTestResult,
        "Send a test alert through each channel that is set up on this host.",
        typed="test_alerts",
    ),
    "alerts.silence": Method(
        "command",
        ADMIN,
        SilenceParams,
        DoneResult,
        "Silence the alerts of a node, a program or a kind of problem for `for_s` seconds. 0 ends "
        "the silence.",
        typed="silence",
    ),
}
