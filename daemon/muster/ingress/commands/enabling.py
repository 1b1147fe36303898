"""Stores the programs of `muster ingress enable`, in an order that keeps the outage short."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from muster.client.errors import Conflict
from muster.control.cli.context import Context, Exit
from muster.scheduler.commands import retries
from muster.scheduler.commands.run import await_start
from muster.scheduler.commands.verdicts import until_up
from muster.scheduler.commands.waiting import NotDone, ask_hosts, end_each, until_gone
from muster_protocol.control.programs import ProgramRow
from muster_protocol.programs import fronts, ingress
from muster_protocol.programs.addresses import check_address
from muster_protocol.programs.plans import basis_of
from muster_protocol.programs.records import Program


def enable(
    context: Context, wanted: Mapping[str, Program], secrets: dict[str, bytes], *, may_replace: bool
) -> int:
    """Declare these programs, and remove the other parts of the ingress. Returns the exit code."""
    context.require("programs.put")
    rows = {row.name: row for row in context.client.programs.list().programs}
    programs = {name: row.program for name, row in rows.items() if row.program is not None}
    own = (ingress.NAME, *fronts.companions(ingress.NAME))
    before = [name for name in own if name in programs and fronts.is_part(programs[name].task)]
    requests = _requests(wanted, secrets, programs, before)
    plans = [retries.put(context, dry_run=True, takes_address=True, **x) for x in requests.values()]
    surplus = [name for name in before if name not in wanted]
    if (surplus or any(plan.changes for plan in plans)) and not may_replace:
        hint = "muster export ingress shows them; repeat those that you want, and add --replace"
        raise Conflict("the ingress has other options", hint)

    if surplus and (code := end_each(context, "programs.remove", surplus, "{} is removed".format)):
        return code
    is_conversion = before == [ingress.NAME] and ingress.FRONT in wanted
    numbers = {}
    for name, fields in requests.items():
        numbers[name] = retries.put(context, **fields).number
        if name == ingress.FRONT and is_conversion:
            _check_fronts(context, rows[ingress.NAME])
    try:
        code = _await_all(context, wanted, numbers)
    except NotDone as error:
        if not (is_conversion and _has_served(programs[ingress.NAME])):
            raise
        _undo_conversion(context, wanted, programs[ingress.NAME])
        raise NotDone(str(error), "the single ingress runs again, as it was") from error
    if code == Exit.OK and not before:
        context.terminal.note("publish a program with --route NAME:PORT, or `route` in a file")
    return code


def _has_served(single: Program) -> bool:
    return single.is_wanted and not ingress.is_issuer(single.task)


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
    *first, last = sorted(wanted, key=[ingress.NAME, ingress.FRONT, ingress.ADDRESS].index)
    for name in first:
        if context.as_json:  # it prints one result
            until_up(context, name, number=numbers[name])
        elif code := await_start(context, name, wanted[name].task, number=numbers[name]):
            return code
    return await_start(context, last, wanted[last].task, number=numbers[last])


def _undo_conversion(context: Context, wanted: Mapping[str, Program], single: Program) -> None:
    """Without this, all sites might stay down. Errors: NotDone."""
    context.terminal.note("the conversion has failed, so the single ingress returns")
    for name in fronts.companions(ingress.NAME):
        if name in wanted:
            retries.end(context, "programs.remove", name)
            until_gone(context, name)
    context.client.programs.rollback(ingress.NAME, to=single.number)
    until_up(context, ingress.NAME, number=single.number)


def _check_fronts(context: Context, single: ProgramRow) -> None:
    """The single ingress must not stop if no front could follow it. Its own host refuses a front
    until then, so only the other hosts can answer that. Errors: NotDone."""
    try:
        ask_hosts(context, ingress.FRONT)
    except NotDone as error:
        row = context.client.programs.list(ingress.FRONT).programs[0]
        if len(row.copies) == 1 and any(each.node for each in single.copies):
            return
        retries.end(context, "programs.remove", ingress.FRONT)
        raise NotDone(str(error), "the ingress runs on as it was") from error
