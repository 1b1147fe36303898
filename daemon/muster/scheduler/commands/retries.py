"""Changes of programs that a remote command repeats if its host fails before it answers.

Each first attempt may have taken effect, so only those are repeated for which that does no harm.
The outcome of all others stays unknown: a job that starts, a restart, a rollback, a move.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from muster.client.errors import Conflict, NotFound
from muster.control.cli.failover import repeated
from muster_protocol.base import features
from muster_protocol.errors import Refused
from muster_protocol.programs.plans import check_basis
from muster_protocol.programs.records import PlanBasis

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.programs import PutResult
    from muster_protocol.programs.records import Program


def put(context: Context, *, replace: bool, restart: bool = False, **fields: Any) -> PutResult:
    """Declare a program. `fields`: the other parameters of `programs.put`, and the `blobs` that
    have to be uploaded before it."""
    blobs = fields.pop("blobs", ())
    if blobs and not fields.get("dry_run"):
        from muster.scheduler.commands.uploads import uploaded

        put(context, replace=replace, dry_run=True, **fields)  # a refusal should cost no upload
        with uploaded(context, fields["name"], blobs):
            return put(context, replace=replace, restart=restart, **fields)
    result = _put(context, replace=replace, restart=restart, **fields)
    if result.outcome == "pulling":
        context.terminal.note(f"the hosts pull the images of {result.name}")
    while result.outcome == "pulling":  # the daemon waits before it answers so
        result = _put(context, replace=replace, restart=restart, **fields)
    return result


def with_pull(fields: dict[str, Any]) -> dict[str, Any]:
    """These parameters of `programs.put`, for `--pull`."""
    return {**fields, "pull": os.urandom(8).hex()}


def expecting(context: Context, name: str, expected: PlanBasis | None) -> dict[str, Any]:
    """The parameters by which a daemon refuses a stale plan. One of an earlier release lacks them,
    so the program is read once more instead. Errors: Conflict."""
    if expected is None:
        return {}
    if context.client.server is None:  # its connection has broken
        context.requests.status()
    if (server := context.client.server) and features.CHECKED_PLANS.in_control(server.minor):
        return {"expected": expected}
    rows = context.client.programs.list().programs
    check_unchanged(name, expected, next((x.program for x in rows if x.name == name), None))
    return {}


def check_unchanged(name: str, expected: PlanBasis, program: Program | None) -> None:
    """Errors: Conflict, as from a daemon."""
    try:
        check_basis(name, expected, program)
    except Refused as error:
        raise Conflict(str(error)) from error


def _put(
    context: Context,
    *,
    replace: bool,
    restart: bool,
    expected: PlanBasis | None = None,
    **fields: Any,
) -> PutResult:
    is_first = True

    def attempt() -> PutResult:
        nonlocal is_first
        may_be_stored = not is_first
        is_first = False
        result: PutResult
        try:
            given = fields | expecting(context, fields["name"], expected)
            result = context.requests.programs_put(replace=replace, restart=restart, **given)
        except Conflict:
            if not (may_be_stored or expected):
                raise
            result = context.requests.programs_put(replace=True, **fields | {"dry_run": True})
            if result.outcome != "unchanged":  # the program is somebody else's
                raise
        return result

    return attempt() if restart and fields["program"].task.once else repeated(context, attempt)


def end(context: Context, method: str, name: str, expected: PlanBasis | None = None) -> None:
    """Stop or remove a program. `expected`: only for a removal."""
    is_first = True

    def attempt() -> None:
        nonlocal is_first
        may_be_removed = not is_first and method == "programs.remove"
        is_first = False
        try:
            if method == "programs.stop":
                context.client.programs.stop(name)
            else:
                basis = expecting(context, name, expected)
                if warning := context.requests.programs_remove(name=name, **basis).warning:
                    context.terminal.note(f"warning: {warning}")
        except NotFound:
            if not may_be_removed:
                raise

    repeated(context, attempt)
