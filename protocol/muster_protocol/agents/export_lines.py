"""The format of `muster state export`: one line of JSON for each keyed agent.

    {"key": "anna", "code": "…", "state": {"turns": 2}, "planned": [], "entries": {"1": "hello"}}

States and entries are stored as MessagePack, which has more types than JSON. A part that JSON
cannot hold exactly, such as bytes, a time or NaN, is written as `{"$msgpack": BASE64}`. So an
import restores the very same bytes, and all other values stay readable for tools such as jq.
"""

from __future__ import annotations

import base64
import contextlib
import math
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.agents import journal
from muster_protocol.agents.entries import ENTRIES_BYTES_MAX, ENTRIES_MAX, FIRST_KEY
from muster_protocol.agents.job_parts import job_of_part
from muster_protocol.agents.planned import planned_in
from muster_protocol.agents.state import NEVER, SAVED_STATES, SavedState, SavedTimer
from muster_protocol.base.wire.framing import ENCODING_ERRORS, encode
from muster_protocol.errors import RemoteError, UsageError
from muster_protocol.limits import VALUE_BYTES_MAX
from muster_protocol.programs.agent_names import check_key

RAW: Final = "$msgpack"
LINE_END: Final = "}\n"

INCOMPLETE: Final = "this export is incomplete"
"""The last line of a failed export begins with this."""

_ERRORS: Final = (msgspec.MsgspecError, RemoteError, *ENCODING_ERRORS)
_decode: Final = msgspec.msgpack.Decoder().decode


class ExportedAgent(msgspec.Struct, frozen=True):
    """An agent as it is stored. `saved`: an encoded `SavedState`."""

    key: str
    saved: bytes
    entries: dict[str, bytes]


class _Planned(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A `SavedTimer`, with the names of its fields."""

    due_wall: float
    action: str
    params: dict[str, Any] = {}
    period_s: float = 0.0
    trace_id: str = ""
    trace_context: str = ""


class _Line(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """`state`: None for the one with which each agent begins."""

    key: str
    code: str = ""
    state: Any
    planned: list[_Planned] = []
    entries: dict[str, Any] = {}


def to_line(agent: ExportedAgent) -> str:
    """The line of an agent, with its line break. Errors: RemoteError if its state is damaged."""
    saved = SAVED_STATES.decode(agent.saved)
    timers = [  # a time may be infinite, which JSON lacks
        replace(each, due_wall=min(each.due_wall, NEVER), params=_readable(encode(each.params)))
        for each in saved.timers
    ]
    line = _Line(
        key=agent.key,
        code=saved.code,
        state=_readable(saved.state) if saved.state else None,
        planned=[_Planned(*msgspec.structs.astuple(each)) for each in timers],
        entries=dict(zip(agent.entries, _all_readable(list(agent.entries.values())), strict=True)),
    )
    return msgspec.json.encode(line).decode() + "\n"


def agents_in(lines: Iterable[str | bytes]) -> Iterator[ExportedAgent]:
    """The agents of an export. Errors: UsageError, which names the line."""
    if isinstance(lines, str | bytes):
        raise UsageError("an import takes an open file or a list of lines, not one text")
    numbers: dict[str, int] = {}
    for number, text in enumerate(lines, start=1):
        if not text.strip():
            continue
        try:
            agent = from_line(text)
        except UsageError as error:
            raise UsageError(f"line {number}: {error}") from error
        if (first := numbers.setdefault(agent.key, number)) != number:
            raise UsageError(f"line {number}: line {first} has the key {agent.key!r}, too")
        yield agent


def from_line(text: str | bytes) -> ExportedAgent:
    """The agent in a line. Errors: UsageError."""
    try:
        line = msgspec.json.decode(text, type=_Line)
        planned = [replace(each, params=_from_json(each.params)) for each in line.planned]
        timers = tuple(SavedTimer(*msgspec.structs.astuple(each)) for each in planned)
        state = b"" if line.state is None else encode(_from_json(line.state))
        entries = {key: encode(_from_json(value)) for key, value in line.entries.items()}
        agent = ExportedAgent(line.key, encode(SavedState(0, line.code, state, timers)), entries)
    except _ERRORS as error:
        if text[: len(INCOMPLETE)] in (INCOMPLETE, INCOMPLETE.encode()):
            raise UsageError(f"{INCOMPLETE}: repeat it, or delete this line") from error
        raise UsageError(f"this is no exported agent: {error}") from error
    if not state and any(key >= FIRST_KEY or not timers for key in entries):
        raise UsageError("an agent with entries needs a state, such as {}")
    check_agent(agent)
    return agent


def check_agent(agent: ExportedAgent) -> None:
    """Errors: UsageError if no agent can have this key, state or entries."""
    entries = agent.entries
    check_key(agent.key)
    for key, value in entries.items():
        if key >= FIRST_KEY or not _is_of_journal(key, value):
            check_key(job_of_part(key) or key)
    if max(map(len, (agent.saved, *entries.values()))) > VALUE_BYTES_MAX:
        raise UsageError(f"the state or an entry of {agent.key} exceeds {VALUE_BYTES_MAX} bytes")
    size = sum(len(key.encode()) + len(value) for key, value in entries.items())
    if len(entries) > ENTRIES_MAX or size > ENTRIES_BYTES_MAX:
        limits = f"{ENTRIES_MAX} entries or {ENTRIES_BYTES_MAX} bytes"
        raise UsageError(f"{agent.key} exceeds an agent's limit of {limits}")
    try:
        planned_in(agent.key, SAVED_STATES.decode(agent.saved))
    except _ERRORS as error:
        raise UsageError(f"the state of {agent.key} is damaged: {error}") from error


def _is_of_journal(key: str, value: bytes) -> bool:
    try:
        return journal.check_entry(key, value)
    except RemoteError as error:
        raise UsageError(f"the entry {key!r} of a durable turn is damaged: {error}") from error


def _all_readable(stored: list[bytes]) -> list[Any]:
    """`_readable` for each. Most agents have only what JSON holds exactly, and checking all of it
    at once takes a fifth of the time."""
    with contextlib.suppress(*_ERRORS):
        values = list(map(_decode, stored))
        text = msgspec.json.encode(values)
        if RAW.encode() not in text and list(map(encode, msgspec.json.decode(text))) == stored:
            return values
    return list(map(_readable, stored))


def _readable(data: bytes) -> Any:
    """A value for JSON, from which `_from_json` gives these bytes again."""
    try:
        value = _to_json(msgspec.msgpack.decode(data))
        return value if encode(_from_json(value)) == data else _raw(data)
    except _ERRORS:  # only the agent's own types can decode it, such as a map with structs as keys
        return _raw(data)


def _to_json(value: Any) -> Any:
    if isinstance(value, list):
        return [_to_json(each) for each in value]
    if isinstance(value, dict) and all(type(key) is str and key != RAW for key in value):
        return {key: _to_json(each) for key, each in value.items()}
    if isinstance(value, str | int | None) or (isinstance(value, float) and math.isfinite(value)):
        return value
    return _raw(encode(value))


def _raw(data: bytes) -> dict[str, str]:
    return {RAW: base64.b64encode(data).decode()}


def _from_json(value: Any) -> Any:
    if isinstance(value, list):
        return [_from_json(each) for each in value]
    if not isinstance(value, dict):
        return value
    if list(value) == [RAW]:
        return msgspec.msgpack.decode(base64.b64decode(value[RAW], validate=True), type=msgspec.Raw)
    return {key: _from_json(each) for key, each in value.items()}
