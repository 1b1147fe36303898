"""The jobs of a queue, as its agent and the programs that use it name them.

A consumer *takes* a job and *ends* it: the job is done, has failed, or is released. Meanwhile, it
renews a lease. If the lease runs out, another consumer gets the job. So a job may begin twice, but
the same attempt never does.

A `token` names an attempt. Clients and queues of earlier releases have none, and use `id` and
`tries`, which come again if a job is dropped and put again.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

PREFETCH_MAX: Final = 30
"""Jobs that a consumer takes besides the next one. One call ends such a batch and takes another."""

PREFETCH_HOLD_S: Final = 0.25
"""A prefetched job begins within this time after its batch has arrived, or never. So others can
release it later without asking the consumer's loop."""

ERROR_BYTES_MAX: Final = 2_000
"""The text of a job's error and its traceback together. The longest text alone may have as many."""


class NewJob(msgspec.Struct, frozen=True):
    """The parameters of one `put`."""

    data: Any = None
    kind: str = ""
    in_s: float = 0.0
    id: str = ""


class TakenJob(msgspec.Struct, frozen=True):
    """One attempt. `tries`: the number of this one, from 1. `kind`: "" for that of any consumer.
    `lease_s`: another consumer gets the job if this one does not renew its lease for so long.
    `token`: no other attempt has the same, in any queue. `trace_id`: of the call that put it.
    `trace_context`: of that call's span (`agents.trace_context`), if it has one."""

    id: str
    tries: int
    data: Any = None
    kind: str = ""
    lease_s: float = 30.0
    token: str = ""
    trace_id: str = ""
    trace_context: str | msgspec.UnsetType = msgspec.UNSET


class EndedJob(msgspec.Struct, frozen=True, omit_defaults=True):
    """The end of one attempt. `why`: the error, if it has failed. `again_in_s`: the delay before
    the next try; None for that of the queue. `is_back`: the consumer releases the job, and this try
    does not count. `token`: that of the `TakenJob`. `is_unbegun`: with `is_back`, the job was
    prefetched and has not begun, so its `tries` go back, too. `traceback`: of the error."""

    id: str
    tries: int
    result: Any = None
    why: str = ""
    again_in_s: float | None = None
    is_back: bool = False
    token: str = ""
    is_unbegun: bool = False
    traceback: str = ""

    def repeats(self, other: EndedJob | None) -> bool:
        """Whether this is the same end. An error's traceback grows while it is passed on."""
        return (
            other is not None and msgspec.structs.replace(other, traceback=self.traceback) == self
        )


class JobRow(msgspec.Struct, frozen=True, omit_defaults=True):
    """One job, for operators. `state`: waiting, planned, running, failed or done. `wall`: when it
    got into this state; when it is due, if it is planned. `worker`: the consumer that runs it, or
    was the last. `data`: the result, if it is done. `trace_id`, `w3c_trace_id`: for `muster logs
    --call`. `traceback`: of its last try, if it has failed for good."""

    id: str
    state: str
    wall: float
    kind: str = ""
    tries: int = 0
    worker: str = ""
    why: str = ""
    data: Any = None
    trace_id: str = ""
    traceback: str = ""
    w3c_trace_id: str = ""


class QueueView(msgspec.Struct, frozen=True):
    """A queue at one moment: how many jobs are in each state, and some of them. `size_max`: so many
    fit. `oldest_wall`: since when the first waiting job is due; 0 if none waits."""

    counts: dict[str, int]
    size_max: int
    oldest_wall: float = 0.0
    jobs: list[JobRow] = []
