"""The ports that the component `calling` needs. `muster.context` explains ports.

The daemon provides it, and so does `muster.testing.Cluster`, which has neither Raft nor a worker.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol

from muster.context import NodeContext

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from muster.base.endpoints import ByteStream
    from muster.store.proposals import ChangeOutcome
    from muster_protocol.agents.link import AgentCall, CallOutcome
    from muster_protocol.agents.process_rights import ProcessRights
    from muster_protocol.scheduler.overview import Overview
    from muster_protocol.store.commands import Command, StoreResult
    from muster_protocol.store.registry import Registry


class StateStore(Protocol):
    """The replicated store, which has the states of agents."""

    @property
    def applied(self) -> Registry | None:
        """This node's replica; None if it has none."""

    async def read_applied(self, work: Callable[[Registry], bool], /, *, revision: int) -> bool:
        """Run `work` on this node's replica, once its pages are loaded. It waits a moment for
        `revision`, which `work` must check. Errors: Refused."""

    def revision(self) -> int:
        """The newest revision that this node knows."""

    async def submit(self, command: Command, *, is_first: bool, deadline: float) -> StoreResult:
        """Read or change keys, with retries until the deadline."""

    def begin_commands(
        self,
        commands: Sequence[Command],
        on_outcome: Callable[[Command, ChangeOutcome], None],
        /,
        *,
        deadline: float,
    ) -> None:
        """Propose new commands without waiting. `on_outcome` gets the outcome of each."""


class CallAgent(Protocol):
    """Calls an agent, wherever it runs, as `AgentCaller.call` does."""

    async def __call__(self, call: AgentCall, *, deadline: float) -> CallOutcome: ...


class LeaderView(Protocol):
    """Knows where the leader has placed the agents."""

    async def overview(self, *, deadline: float) -> Overview:
        """The leader's view of all programs. Errors: Refused."""


class CallerContext(NodeContext, Protocol):
    """For `AgentCaller` and its parts."""

    process_tokens: dict[str, Callable[[], ProcessRights]]
    """The tokens with which the connected processes of agents reach the blob server."""

    def blob_socket(self) -> str:
        """The path at which they present them; "" if this node has no blobs."""

    def store(self) -> StateStore | None:
        """The component `consistency`."""

    def worker_link(self) -> LeaderView | None:
        """The component `hosting`."""

    async def dial_worker(self) -> ByteStream:
        """A new stream to this host's worker. Errors: OSError."""

    async def ask_shared(self, call: AgentCall, process: ProcessRights) -> Any:
        """Answer an agent's request about shared data (`link.SHARED`), within its rights."""
