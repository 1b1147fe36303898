"""The result of the control method `topology`. See `methods`."""

from __future__ import annotations

from muster_protocol.control.bases import Result


class LinkRow(Result, frozen=True, kw_only=True):
    """The member `name`, as another one reaches it. `round_trip_ms`: a weighted mean, None before
    the first answer. `is_lost`: its last answers did not arrive. `heard_age_s`: time since anything
    came from it, None if nothing has."""

    id: str
    name: str
    round_trip_ms: float | None
    is_lost: bool
    heard_age_s: float | None


class OutlookRow(Result, frozen=True, kw_only=True):
    """One member's view of the network. `why`: why that is unknown; "" if it is known.
    `received_bytes_s`, `sent_bytes_s`: the traffic of the interface with the node's address, None
    if it was not measured."""

    id: str
    name: str
    state: str
    why: str = ""
    links: list[LinkRow] = []
    received_bytes_s: int | None = None
    sent_bytes_s: int | None = None


class BrokenLink(Result, frozen=True, kw_only=True):
    """Two members that do not answer each other directly. `one_heard_age_s`: time since anything
    came from `other` to `one`, None if unknown; `other_heard_age_s`: the same the other way."""

    one: str
    other: str
    one_heard_age_s: float | None
    other_heard_age_s: float | None


class TopologyResult(Result, frozen=True, kw_only=True):
    """`unasked`: the number of members beyond the limit, which are not in `members`."""

    schema: str = "muster.topology/1"
    node: str
    members: list[OutlookRow]
    broken: list[BrokenLink]
    unasked: int = 0
