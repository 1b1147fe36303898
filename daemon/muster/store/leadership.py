"""One term as leader, and the writes that are valid only in that term.

A component that decides for the whole cluster, such as `balancing`, runs on the leader. Its
decisions depend on what this leader has promised to others. So they must never take effect in a
later term. A change of a `Leadership` is proposed once, by this voter, in this term, and is never
forwarded.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import trio

from muster.store.proposals import PendingChange, ResultOrError
from muster_protocol.store import commands, reserve
from muster_protocol.store.raft.events import Role
from muster_protocol.types import NodeId

if TYPE_CHECKING:
    from muster.base.world import Clock
    from muster.store.voter_view import VoterView


class Leadership:
    """One term of this node as leader."""

    def __init__(self, voter: VoterView, *, clock: Clock, session: str) -> None:
        """`session`: a new id, under which the store deduplicates the changes. One for all changes
        is enough, because none is retried."""
        self._voter = voter
        self._clock = clock
        self._session = session
        self._request = 0
        self.term = voter.core.term

    @property
    def has_ended(self) -> bool:
        """Whether this term is over: another node leads, or this node leads in a later term."""
        core = self._voter.core
        is_leader = self._voter.is_running and core.role is Role.LEADER
        return not is_leader or core.term != self.term

    @property
    def is_out_of_reach(self) -> bool:
        """Whether the majority cannot connect to this leader. It then hands over."""
        return self._voter.reach.is_out_of_reach

    @property
    def voters(self) -> list[NodeId]:
        """The present voters, the witness included."""
        return [NodeId(seat.node) for seat in self._voter.core.guard.configuration.voters]

    @property
    def is_store_full(self) -> bool:
        registry = self._voter.replica.registry
        return any(reserve.is_full(*each) for each in registry.limits.values())

    def read(self, operation: commands.Operation) -> commands.StoreResult:
        """Read what this node has applied. After `confirm`, that includes every change which was
        committed when `confirm` was called."""
        return self._voter.replica.read(operation)

    def has_saved(self, program: str, code: str) -> bool:
        """Whether any agent of a program may have a state from this code."""
        return self._voter.replica.registry.usage.has_saved(program, code)

    def count(self, directory: str) -> int:
        """Count the keys that this node has applied."""
        return self._voter.replica.registry.count(directory)

    def entries(self, directory: str) -> list[commands.KeyValue]:
        """The entries that this node has applied."""
        return self._voter.replica.registry.entries(directory)

    async def confirm(self, *, deadline: float) -> None:
        """Wait until a majority has confirmed this leader, in a round that begins now.

        Errors: Refused("not-leader", "overload").
        """
        await self._voter.read(commands.Get(self._session), deadline=deadline)

    async def commit(
        self, operations: Sequence[commands.Operation], *, deadline: float
    ) -> list[commands.StoreResult | None]:
        """Propose these changes together, once, and wait for their results. None: nothing was
        proposed, or the outcome is unknown. An unknown change may take effect until the next one of
        this leader has a result."""
        outcomes: dict[int, ResultOrError | None] = {}
        done = trio.Event()

        def on_attempt_done(change: PendingChange, outcome: ResultOrError | None) -> None:
            outcomes[change.command.request] = outcome
            if len(outcomes) == len(changes):
                done.set()

        changes = [
            PendingChange(self._command(operation), deadline, is_urgent=True)
            for operation in operations
        ]
        if self.has_ended or not changes:
            return [None] * len(changes)
        numbers = [change.command.request for change in changes]
        self._voter.propose(changes, on_attempt_done)
        try:
            await done.wait()  # `propose` enforces the deadline
        finally:
            for change in changes:
                change.on_attempt_done = None
        ordered = [outcomes[number] for number in numbers]
        return [None if isinstance(outcome, Exception) else outcome for outcome in ordered]

    def _command(self, operation: commands.Operation) -> commands.Command:
        self._request += 1
        revision = self._voter.replica.registry.revision
        return commands.Command(
            self._session, self._request, revision, self._clock.wall(), operation
        )
