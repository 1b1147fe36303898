"""How the component `calling` and its parts reach the replicated store."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from muster_protocol.base import features
from muster_protocol.errors import Refused
from muster_protocol.store.commands import Command, Operation, StoreResult, is_read

if TYPE_CHECKING:
    from muster.agents.ports import CallerContext, StateStore

SUBMIT_TIMEOUT_S: Final = 10.0


class StoreClient:
    """Finds the store at each use, because a restart replaces that component."""

    def __init__(self, node: CallerContext) -> None:
        self._node = node

    def current(self) -> StateStore:
        """The store. Errors: Refused("unsupported")."""
        store = self._node.store()
        if store is None:
            raise Refused("unsupported", "the component `consistency` is switched off on this node")
        return store

    def has_version(self, feature: features.Feature) -> bool:
        """Whether the cluster has the version for this feature. To ask gossip takes longer."""
        store = self._node.store()
        replica = store.applied if store is not None else None
        is_applied = replica is not None and feature.in_cluster(replica.version)
        return is_applied or feature.in_cluster(self._node.cluster_version())

    async def submit(self, operation: Operation) -> StoreResult:
        """Errors: as `ConsistencyManager.submit`."""
        store = self.current()
        clock = self._node.clock
        command = Command(
            session=self._node.entropy.token_bytes(16).hex(),
            request=int(not is_read(operation)),
            since=store.revision(),
            wall=clock.wall(),
            operation=operation,
        )
        return await store.submit(command, is_first=True, deadline=clock.now() + SUBMIT_TIMEOUT_S)
