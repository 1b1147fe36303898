"""Hooks for schemathesis. They shorten waits, and point most requests at things that exist."""

from __future__ import annotations

import atexit
import collections
import contextlib
import json
import zlib
from typing import Any

import schemathesis

WAIT_S = 0.05
STATUSES: collections.Counter[int] = collections.Counter()
ACTIONS = ("add", "odd", "huge", "surrogate", "fail")


def _shorten(fields: dict[str, Any], name: str) -> None:
    with contextlib.suppress(KeyError, TypeError, ValueError, OverflowError):
        if float(fields[name]) > WAIT_S:
            fields[name] = WAIT_S


@schemathesis.hook
def before_call(_context: Any, case: Any, _options: Any) -> None:
    path = case.operation.path
    if path.endswith(("/stream", "/watch")):
        case.query = {"duration_s": WAIT_S, **(case.query or {})}
    for fields in (case.query, case.body):
        for name in ("wait_s", "duration_s") if isinstance(fields, dict) else ():
            _shorten(fields, name)
    if isinstance(case.body, dict) and isinstance(program := case.body.get("program"), dict):
        program.pop("email_to", None)  # no alert may go to a random address
    names = case.path_parameters or {}
    number = zlib.crc32(ascii((names, case.body)).encode())
    if number % 4 == 0 or not names:
        return
    if path.startswith("/v1/shared") and case.method == "POST":
        names["key"] = path.rpartition("/")[2]  # a key has one type
    elif path.startswith("/v1/programs") and case.method != "DELETE":
        names["name"] = "web"
    elif path.startswith("/v1/queues"):
        names["name"] = "mails"
    elif path.startswith(("/v1/agents", "/v1/states")):
        names["name"] = "cart" if "key" in names else "counter"
        if "action" in names and number % 4 > 1:
            names["action"] = ACTIONS[number % len(ACTIONS)]


@schemathesis.hook
def after_call(_context: Any, _case: Any, response: Any) -> None:
    STATUSES[response.status_code] += 1


@atexit.register
def print_statuses() -> None:
    print("answers by status:", dict(sorted(STATUSES.items())))


@schemathesis.deserializer("application/x-ndjson")
def longest_line(_context: Any, response: Any) -> Any:
    """schemathesis checks one value for each answer. For a stream without items, it gets a
    stand-in that fits."""
    lines = [json.loads(line) for line in response.content.splitlines() if line]
    empty = {"error": {"code": "", "message": "", "hint": ""}}
    return max(lines, key=lambda line: len(str(line)), default=empty)
