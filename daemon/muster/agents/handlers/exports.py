"""Exports a keyed class from a voter's copy of the store.

That is faster than asking the leader for each agent (`agents.stored.transfer`), displaces nothing
from the cache, and can leave out a damaged page.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterator
from typing import TYPE_CHECKING, Final

from muster.store.handlers.copies import StoreCopy, store_copy
from muster_protocol.agents.stored_agents import described, stored_agents
from muster_protocol.control.states import AgentPiece, pieces_of
from muster_protocol.errors import Refused
from muster_protocol.programs.records import PROGRAMS
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import Loss

if TYPE_CHECKING:
    from muster.store.access import StoreAccess
    from muster_protocol.store.slices import Captured

GROUP_BYTES: Final = 512 * 1024
"""The thread reads about so much at a time."""


class VoterExport:
    """One export of the class `name`."""

    def __init__(self, node: StoreAccess, name: str) -> None:
        self._node = node
        self._name = name
        self._after = ""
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
