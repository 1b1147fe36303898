"""Converts the ingress in a cluster without `features.CONVERSIONS`, whose leader cannot do that.

The command takes each step itself, so an interruption leaves the conversion where it is.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from muster.control.cli.context import Context
from muster.scheduler.commands import retries
from muster.scheduler.commands.verdicts import until_up
from muster.scheduler.commands.waiting import NotDone, ask_hosts, until_gone
from muster_protocol.programs import ingress
from muster_protocol.programs.conversions import PARTS
from muster_protocol.programs.records import Program


def convert(
    context: Context, requests: Mapping[str, dict[str, Any]], parts: Mapping[str, Program]
) -> dict[str, int]:
    """`parts`: the present programs. Returns the numbers of the new declarations. Errors: NotDone,
    after the single ingress has returned."""
    _remove(context, [name for name in parts if name not in requests])
    numbers = {}
    for name, fields in requests.items():
        numbers[name] = retries.put(context, **fields).number
        if name == ingress.FRONT:
            _check_fronts(context)
    single = parts[ingress.NAME]
    if ingress.FRONT not in requests or not single.is_wanted:
        return numbers
    try:
        for name in sorted(numbers, key=PARTS.index):
            until_up(context, name, number=numbers[name])
    except NotDone as error:
        context.terminal.note("the conversion has failed, so the single ingress returns")
        _remove(context, [name for name in PARTS if name in requests and name != ingress.NAME])
        context.client.programs.rollback(ingress.NAME, to=single.number)
        until_up(context, ingress.NAME, number=single.number)
        raise NotDone(str(error), "the single ingress runs again, as it was") from error
    return numbers


def _remove(context: Context, names: list[str]) -> None:
    """The address goes first, because it needs the fronts."""
    for name in reversed(names):
        retries.end(context, "programs.remove", name)
        until_gone(context, name)


def _check_fronts(context: Context) -> None:
    """The single ingress must not stop if no front could follow it. Its own host refuses a front
    until then, so only the other hosts can answer that. Errors: NotDone."""
    try:
        ask_hosts(context, ingress.FRONT)
    except NotDone as error:
        rows = {row.name: row for row in context.client.programs.list().programs}
        is_serving = any(each.node for each in rows[ingress.NAME].copies)
        if len(rows[ingress.FRONT].copies) == 1 and is_serving:
            return
        retries.end(context, "programs.remove", ingress.FRONT)
        raise NotDone(str(error), "the ingress runs on as it was") from error
