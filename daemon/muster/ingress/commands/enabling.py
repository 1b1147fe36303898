"""Stores the programs of `muster ingress enable`. The leader carries out a conversion."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from muster.client.errors import Conflict, Unsupported
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.ingress.commands import early_conversion
from muster.scheduler.commands import retries
from muster.scheduler.commands.run import await_start
from muster.scheduler.commands.verdicts import last_lines, until_up
from muster.scheduler.commands.waiting import NotDone, Progress, end_each, until
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.programs import ConversionRow, ProgramsResult, PutParams
from muster_protocol.programs import ingress
from muster_protocol.programs.addresses import check_address
from muster_protocol.programs.conversions import PARTS, is_conversion, parts_of
from muster_protocol.programs.plans import basis_of
from muster_protocol.programs.records import Program


def enable(
    context: Context, wanted: Mapping[str, Program], secrets: dict[str, bytes], *, may_replace: bool
) -> int:
    """Declare these programs, and remove the other parts of the ingress. Returns the exit code."""
    context.require("programs.put")
    rows = context.client.programs.list().programs
    if any(row.conversion for row in rows):  # an interrupted command may have left it
        _await_conversion(context)
        rows = context.client.programs.list().programs
    programs = {row.name: row.program for row in rows if row.program is not None}
    parts = parts_of(programs)
    requests = _requests(wanted, secrets, programs, list(parts))
    plans = [retries.put(context, dry_run=True, takes_address=True, **x) for x in requests.values()]
    surplus = [name for name in reversed(parts) if name not in wanted]
    if (surplus or any(plan.changes for plan in plans)) and not may_replace:
        hint = "muster export ingress shows them; repeat those that you want, and add --replace"
        raise Conflict("the ingress has other options", hint)

    if is_conversion(parts, wanted):
        numbers = _convert(context, requests, parts)
        for name in surplus:
            context.show(DoneResult(message=f"{name} is removed"), render.done)
    elif code := end_each(context, "programs.remove", surplus, "{} is removed".format):
        return code
    else:
        numbers = {name: retries.put(context, **x).number for name, x in requests.items()}
    code = _await_all(context, wanted, numbers)
    if code == Exit.OK and not parts:
        context.terminal.note("publish a program with --route NAME:PORT, or `route` in a file")
    return code


def _convert(
    context: Context, requests: Mapping[str, dict[str, Any]], parts: Mapping[str, Program]
) -> dict[str, int]:
    """Returns the numbers of the new declarations. Errors: NotDone if the leader has undone it."""
    puts = [PutParams(**fields) for fields in requests.values()]
    try:
        numbers: dict[str, int] = context.client.call("ingress.convert", declarations=puts).numbers
    except Unsupported:
        return early_conversion.convert(context, requests, parts)
    context.terminal.note("the cluster converts the ingress, even if this command is interrupted")
    if (undone := _await_conversion(context)) is None:
        return numbers
    run = undone.program, undone.instance, undone.epoch
    reason = "\n".join([undone.why, *(last_lines(context, *run) if undone.epoch else ())])
    try:
        for name in (name for name, each in parts.items() if each.is_wanted):
            until_up(context, name, number=parts[name].number)
    except NotDone as error:
        outcome = f"the earlier ingress does not run either: {error}"
        raise NotDone(f"{reason}\n{outcome}", error.hint) from error
    raise NotDone(reason, "the conversion is undone, and the ingress is as it was")


def _await_conversion(context: Context) -> ConversionRow | None:
    """Wait while the leader converts the ingress. Returns the conversion if it is undone. Errors:
    NotDone while all programs are on hold."""

    def classify(result: ProgramsResult) -> Progress:
        if all(x.conversion is None or x.conversion.state == "undone" for x in result.programs):
            return "done"
        if result.is_held:
            raise NotDone("the conversion waits, because all programs are on hold", "muster resume")
        return "busy"

    result, _ = until(context, classify, ingress.NAME)
    return next((row.conversion for row in result.programs), None)


def _requests(
    wanted: Mapping[str, Program],
    secrets: dict[str, bytes],
    programs: Mapping[str, Program],
    parts: list[str],
) -> dict[str, dict[str, Any]]:
    """The fields of the request for each wanted program. `parts`: those of the present `programs`
    that belong to the ingress. Errors: Conflict if another program has one of the names."""
    others = {name: each for name, each in programs.items() if name not in parts}
    requests: dict[str, dict[str, Any]] = {}
    for name, program in wanted.items():
        if name in others:
            reason = f"the ingress needs the name `{name}`, which another program has"
            raise Conflict(reason, "declare that program under another name")
        check_address(name, {**others, name: program}, programs.get(name))
        files = {} if name == ingress.ADDRESS else secrets
        requests[name] = {"name": name, "program": program, "secrets": files, "replace": True}
        requests[name]["expected"] = basis_of(programs.get(name))
    return requests


def _await_all(context: Context, wanted: Mapping[str, Program], numbers: Mapping[str, int]) -> int:
    """Returns the exit code. Errors: NotDone."""
    *first, last = sorted(wanted, key=PARTS.index)
    for name in first:
        if context.as_json:  # it prints one result
            until_up(context, name, number=numbers[name])
        elif code := await_start(context, name, wanted[name].task, number=numbers[name]):
            return code
    return await_start(context, last, wanted[last].task, number=numbers[last])
