"""Searches the logs of all hosts, and merges what they find by time.

The daemon holds one reply of each host, and asks for the next when it has passed that on. So its
memory does not depend on how much is found.
"""

from __future__ import annotations

import bisect
import math
import operator
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AsyncExitStack, aclosing
from typing import Final, Protocol, TypeVar

import trio

from muster.base.world import Clock
from muster.context import NodeContext
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.errors import MusterError, Refused
from muster_protocol.types import NodeId
from muster_protocol.worker.messages import MISSING, LogLines, LogsWanted, Progress, gap_note

REPLY_TIMEOUT_S: Final = 5.0
"""A host replies at least every few megabytes. This is less than a client's timeout."""

ReadReplies = Callable[[NodeId, LogsWanted], AsyncGenerator[LogLines]]
"""Errors: Refused if that host runs no programs; other `MusterError`s if it does not answer."""


class Timed(Protocol):
    @property
    def wall(self) -> float: ...


T = TypeVar("T", bound=Timed)

_WALL: Final = operator.attrgetter("wall")


def hosts_of(node: NodeContext) -> list[NodeId]:
    """This node and all members. A note names those that are down: they may have lines, too."""
    members = [member.id for member in node.members() if member.state is not MemberState.LEFT]
    return list(dict.fromkeys([node.me, *members]))


async def search_host(replies: AsyncGenerator[LogLines], clock: Clock) -> AsyncGenerator[LogLines]:
    """The replies of one host. If they break off, a last one has a note about that."""
    progress = Progress.UNKNOWN
    async with aclosing(replies):
        try:
            while True:
                with clock.move_on_after(REPLY_TIMEOUT_S) as waiting:
                    reply = await anext(replies, None)
                if waiting.cancelled_caught:
                    reason = f"no answer within {REPLY_TIMEOUT_S:.0f} s"
                    break
                if reply is None and progress is Progress.GOING:
                    reason = "the connection was lost"
                    break
                if reply is None:
                    return
                progress = reply.progress
                yield reply
        except Refused:
            return
        except MusterError as error:
            reason = str(error)
    yield LogLines((gap_note(clock.wall(), MISSING.format(reason)),), progress=Progress.FAILED)


async def merged(sources: Iterable[AsyncGenerator[list[T]]]) -> AsyncGenerator[list[T]]:
    """The items of all sources by time. Each source has its batches in that order. An empty batch
    shows that the search goes on."""
    held: dict[AsyncGenerator[list[T]], list[T]] = {source: [] for source in sources}

    async def refill(source: AsyncGenerator[list[T]]) -> None:
        if (batch := await anext(source, None)) is None:
            del held[source]
        else:
            held[source] = sorted(batch, key=_WALL)

    async with AsyncExitStack() as closing:
        for source in held:
            closing.push_async_callback(source.aclose)
        while held:
            async with trio.open_nursery() as nursery:
                for source in [source for source, batch in held.items() if not batch]:
                    nursery.start_soon(refill, source)
            ends = (batch[-1].wall if batch else -math.inf for batch in held.values())
            complete_until = min(ends, default=math.inf)
            ready: list[T] = []
            for batch in held.values():
                count = bisect.bisect_right(batch, complete_until, key=_WALL)
                ready += batch[:count]
                del batch[:count]
            yield sorted(ready, key=_WALL)
