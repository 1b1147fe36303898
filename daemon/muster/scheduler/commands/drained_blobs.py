"""The last step of `muster drain`: waits until other hosts have the blobs of the drained one."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from muster.client.errors import Unsupported
from muster.scheduler.commands import waiting
from muster_protocol.units import format_size

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.durable import BlobRow

POLL_INTERVAL_S: Final = 1.0

BLOB_TIMEOUT_S: Final = 3_600.0
"""How long the command waits if no blob gets done. The largest takes half of it at 100 Mbit/s."""


def until_blobs_copied(context: Context, host: str) -> None:
    """Errors: NotDone if the host keeps the only copy of a blob that should have several."""
    hint = f"{host} stays drained: see muster blobs and muster status, then repeat this command"
    reported = 0
    deadline = waiting.now() + BLOB_TIMEOUT_S
    while True:
        rows, wanted = _blobs_on(context, host)
        if not (left := sum(row.size for row in rows if row.targets)):
            break
        if left != reported:
            context.terminal.note(f"copying {format_size(left)} of code and artifacts off {host}")
            reported = left
            deadline = waiting.now() + BLOB_TIMEOUT_S
        if waiting.now() > deadline:
            raise waiting.NotDone(f"the copying of blobs off {host} does not advance", hint)
        time.sleep(POLL_INTERVAL_S)
    if names := ", ".join(sorted({row.program for row in rows if row.hosts == [host]})):
        reason = f"no other host can take the code or artifacts of {names}"
        if wanted > 1:
            raise waiting.NotDone(reason, hint)
        context.terminal.note(reason)
    elif names := ", ".join(sorted({row.program for row in rows if len(row.hosts) <= wanted})):
        context.terminal.note(
            f"without {host}, the code or artifacts of {names} have fewer than {wanted} copies: "
            "a lasting drain replaces them once another host runs and has the space"
        )


def _blobs_on(context: Context, host: str) -> tuple[list[BlobRow], int]:
    """The blobs of a host, and the number of copies that each should have."""
    try:
        result = waiting.call_with_retry(context, lambda _: context.client.admin.blobs())
    except Unsupported:  # a daemon of an earlier release has no blobs
        return [], 0
    return [row for row in result.blobs if row.is_complete and host in row.hosts], result.wanted
