"""The control methods about signals. See `methods`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from muster_protocol.control.bases import USE, DoneResult, Method, Params, Result, Right


class SendParams(Params, frozen=True, kw_only=True):
    """A signal for all members. `type`: a dotted name that ends in the past tense. `words`: how
    values of `data` were typed on a command line, for actions that take another type."""

    type: str
    data: dict[str, Any] = {}
    subject: str = ""
    words: dict[str, str] = {}


class TailParams(Params, frozen=True, kw_only=True):
    """`pattern`: signal types; `*` matches one segment, `**` any number."""

    pattern: str = "**"


class SignalItem(Result, frozen=True, kw_only=True):
    """One signal, with the fields of a CloudEvent."""

    id: str
    type: str
    source: str
    subject: str
    wall: float
    priority: str
    scope: str
    data: dict[str, Any]


SIGNAL_METHODS: Final[Mapping[str, Method]] = {
    "signals.send": Method("command", Right("use", "name", "type"), SendParams, DoneResult),
    "signals.tail": Method("feed", USE, TailParams, SignalItem),
}
