"""The request by which a consumer has its daemon renew the leases of its jobs.

The consumer passes three open files with its hello (`SCM_RIGHTS`): its `/proc/self/status`, its
`/proc/self/cgroup`, and a memfd with one frame of `HELD_JOBS`, which it rewrites whenever it takes
or ends a job. docs/adr/034-the-daemon-vouches-for-a-consumer.md gives the reasons.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgspec

from muster_protocol.control.bases import DoneResult, Method, NoParams
from muster_protocol.ground.wire.framing import Decoder

FILES: Final = 3
"""The number of files that come with the hello."""

RENEWALS: Final = 3
"""Renewals in the time of a lease. So one may get lost."""


class HeldJob(msgspec.Struct, frozen=True, array_like=True):
    """An attempt that a consumer holds. The fields after `queue` are those of its `TakenJob`."""

    queue: str
    id: str
    tries: int
    token: str
    lease_s: float


HELD_JOBS: Final[Decoder[list[HeldJob]]] = Decoder(list[HeldJob])


def renewals(jobs: Sequence[HeldJob]) -> tuple[dict[str, Any], dict[str, Any]]:
    """The parameters of a queue's action `keep`: for this release, and for an earlier one, which
    refuses tokens as a usage error. A queue may move between the two at any time."""
    earlier = {"jobs": [(job.id, job.tries) for job in jobs]}
    return {**earlier, "tokens": [job.token for job in jobs]}, earlier


QUEUE_METHODS: Final[Mapping[str, Method]] = {
    "queues.vouch": Method("feed", NoParams, DoneResult),
}
