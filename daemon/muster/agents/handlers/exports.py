"""Exports a keyed class from a voter's copy of the store.

That is faster than asking the leader for each agent (`agents.stored.transfer`), displaces nothing
from the cache, and can leave out a damaged page.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from typing import TYPE_CHECKING, Final

from muster.base.net.peers import CONNECTION_ERRORS
from muster.store.handlers.copies import StoreCopy, store_copy
from muster.store.handlers.stored_records import consistency_of
from muster_protocol.agents.stored_agents import described, stored_agents
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.control.states import AgentPiece, pieces_of
from muster_protocol.errors import Refused
from muster_protocol.programs.records import PROGRAMS
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import Loss
from muster_protocol.volumes import archives as a

if TYPE_CHECKING:
    from muster.store.access import StoreAccess
    from muster_protocol.store.slices import Captured

GROUP_BYTES: Final = 512 * 1024
"""The thread reads about so much at a time."""

PIECE_TIMEOUT_S: Final = 600.0
"""Between two pieces, the leader may read all its pages."""

_PIECES: Final[Decoder[AgentPiece]] = Decoder(AgentPiece)


async def export_of_leader(node: StoreAccess, name: str, after: str) -> AsyncGenerator[AgentPiece]:
    """The leader's `VoterExport`, for a node without a replica. Errors: Refused."""
    leader = consistency_of(node).leader()
    if leader == node.me:  # it has got a seat during the export
        async with aclosing(VoterExport(node, name, after).pieces()) as pieces:
            async for piece in pieces:
                yield piece
        return
    member = next((each for each in node.others() if each.id == leader), None)
    if member is None:
        raise Refused("timed-out", "the cluster has no leader at the moment: try again")
    try:
        async with aclosing(
            await node.streams.dial(leader, member.address, Purpose.BACKUP)
        ) as voter:
            await voter.send(encode(a.AgentsWanted(name, after)))
            while True:
                message: a.Message = a.Failed(f"{member.name} does not answer")
                with node.clock.move_on_after(PIECE_TIMEOUT_S):
                    message = a.MESSAGES.decode(await voter.receive())
                if not isinstance(message, a.Piece):
                    break
                yield _PIECES.decode(message.data)
    except CONNECTION_ERRORS as error:
        raise Refused("down", f"the export from {member.name} broke off: try again") from error
    if isinstance(message, a.Failed):
        raise Refused("failed", message.why)


class VoterExport:
    """One export of the class `name`."""

    def __init__(self, node: StoreAccess, name: str, after: str = "") -> None:
        self._node = node
        self._name = name
        self._after = after
        """The last agent that was read."""
        self._incomplete: dict[str, None] = {}
        self._created = 0

    async def pieces(self) -> AsyncGenerator[AgentPiece]:
        """Errors: Refused, also after the last piece if agents are damaged."""
        for salvages in (False, True):
            async with store_copy(self._node, salvages=salvages) as copy:
                self._check(copy.state)
                groups = self._groups(copy.state)
                try:
                    while group := await self._next(copy, groups):
                        for piece in group:
                            yield piece
                    break
                except Refused:
                    if salvages:
                        raise
        others = {name: count for name, count in copy.loss.others.items() if name == self._name}
        if loss := Loss(list(self._incomplete), others):
            raise Refused("failed", f"the export lacks agents, because {described(loss)}")

    @staticmethod
    async def _next(copy: StoreCopy, groups: Iterator[list[AgentPiece]]) -> list[AgentPiece]:
        return await copy.voter.pager.stored.run_for_client(lambda: next(groups, []))

    def _check(self, state: Captured) -> None:
        name = self._name
        task = state.entries.get(TASKS + name)
        if task is not None and STORED_TASKS.decode(task.value).kind != "import":
            reason = f"a reset or rollback of {name} is under way: muster state list"
            raise Refused("conflict", reason)
        program = state.entries.get(PROGRAMS + name)
        if program is None or self._created not in (0, program.created):
            raise Refused("conflict", f"agents of {name} were deleted during the export")
        self._created = program.created

    def _groups(self, state: Captured) -> Iterator[list[AgentPiece]]:
        """Blocks. Errors: StorageError."""
        group: list[AgentPiece] = []
        size = 0
        task = state.entries.get(TASKS + self._name)
        for agent in stored_agents(state.pages.scan, f"{self._name}/", task):
            if agent.name <= self._after:
                continue
            if agent.is_incomplete:
                self._incomplete[agent.name] = None
            elif exported := agent.exported():
                group += pieces_of(exported.key, exported.saved, exported.entries)
                size += len(exported.saved) + sum(map(len, exported.entries.values()))
            if size >= GROUP_BYTES:
                self._after = agent.name
                yield group
                group = []
                size = 0
        if group:
            yield group
