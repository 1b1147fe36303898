"""The list of queues, and the request by which a consumer has its daemon renew its jobs' leases.

The consumer passes three open files with its hello (`SCM_RIGHTS`): its `/proc/self/status`, its
`/proc/self/cgroup`, and a memfd with one frame of `HELD_JOBS`, which it rewrites whenever it takes
or ends jobs. Within a batch, it only overwrites the byte of a job's `stage`.
docs/internals/decisions/034-the-daemon-vouches-for-a-consumer.md gives the reasons.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from muster_protocol.agents.jobs import EndedJob
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.control.bases import USE, VIEW, DoneResult, Method, NoParams, Result

FILES: Final = 3
"""The number of files that come with the hello."""

RENEWALS: Final = 3
"""Renewals per lease period. So one may get lost."""

BEGUN, PREFETCHED, FINISHED = range(3)
"""The stages of a job in a batch. A finished job is done, but the queue does not know that yet."""


class HeldJob(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that a consumer holds. `batch`: the same for jobs that were taken together.
    `stage` is the last byte of its encoding. The other fields are those of its `TakenJob`."""

    queue: str
    id: str
    tries: int
    token: str
    lease_s: float
    batch: int = 0
    stage: int = BEGUN

    @property
    def end(self) -> EndedJob:
        """The result of a job that is prefetched (it is released) or finished."""
        is_released = self.stage == PREFETCHED
        return EndedJob(
            self.id, self.tries, is_back=is_released, token=self.token, is_unbegun=is_released
        )


HELD_JOBS: Final[Decoder[list[HeldJob]]] = Decoder(list[HeldJob])


def renewals(jobs: Sequence[HeldJob]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The parameters of a queue's action `keep`: for this release, and for an earlier one, which
    refuses tokens as a usage error. A queue may move between the two at any time."""
    earlier = {"jobs": [(job.id, job.tries) for job in jobs]}
    return {**earlier, "tokens": [job.token for job in jobs]}, earlier


class QueueRow(Result, frozen=True, kw_only=True):
    """`counts`: of its jobs, by state; empty if it does not answer. `oldest_wall`: since when the
    first waiting job is due; 0 if none waits."""

    name: str
    counts: dict[str, int] = {}
    oldest_wall: float = 0.0


class QueuesResult(Result, frozen=True, kw_only=True):
    """The queues without keys that have ever had a job, as far as the caller may see them."""

    schema: str = "muster.queues/1"
    queues: list[QueueRow]


QUEUE_METHODS: Final[Mapping[str, Method]] = {
    "queues.vouch": Method("feed", USE, NoParams, DoneResult),
    "queues.list": Method(
        "read",
        VIEW,
        NoParams,
        QueuesResult,
        "List the queues, with their numbers of jobs in each state.",
        typed="queues",
    ),
}
