"""Hooks for schemathesis. They shorten waits, and point most requests at things that exist."""

from __future__ import annotations

import contextlib
import zlib
from typing import Any

import schemathesis

WAIT_S = 0.05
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
    if "name" not in names or number % 4 == 0:
        return
    if path.startswith("/v1/programs"):
        names["name"] = "web"
    elif path.startswith("/v1/queues"):
        names["name"] = "mails"
    elif path.startswith(("/v1/agents", "/v1/states")):
        names["name"] = "cart" if "key" in names else "counter"
        if "action" in names and number % 4 > 1:
            names["action"] = ACTIONS[number % len(ACTIONS)]
