"""Gives up the lost pages that are in the way of a removal or an import."""

from __future__ import annotations

from collections.abc import Sequence

import trio

from muster.agents.stored import staging
from muster.agents.stored.access import AgentStore, has_revision
from muster.store.access import StoreAccess
from muster.store.handlers.stored_records import StoredRecords, consistency_of
from muster_protocol.agents.staged import directory_of
from muster_protocol.agents.stored_agents import described
from muster_protocol.base import features
from muster_protocol.effects import Notify
from muster_protocol.errors import Refused
from muster_protocol.programs.agent_names import called_name
from muster_protocol.programs.records import STAGED
from muster_protocol.programs.stored_tasks import STORED_TASKS
from muster_protocol.store.commands import Abandon, Delete, Done, Operation, StoreResult
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import LAST_LOSS, LOSSES
from muster_protocol.store.pages import PAGED, Span
from muster_protocol.store.tables import end_of
from muster_protocol.types import Severity


async def give_up_pages(node: StoreAccess, name: str, refused: Refused) -> bool:
    """Call this if the store has refused a change of a program's agents. Returns whether lost pages
    were the reason, and are gone now. Errors: Refused, OutcomeUnknown."""
    if refused.reason != "down" or not features.SALVAGE.in_cluster(node.cluster_version()):
        return False
    before = await StoredRecords(node).read(LAST_LOSS)
    own = [(prefix + name, f"{prefix}{name}\1") for prefix in PAGED]
    own += [(f"{prefix}{name}/", end_of(f"{prefix}{name}/")) for prefix in (*PAGED, STAGED)]
    spans = tuple(span for span in await consistency_of(node).lost_spans() if _meets(span, own))
    if not spans:
        return False
    store = AgentStore(lambda operation: StoredRecords(node).execute(operation))
    has_staged = _meets((STAGED, end_of(STAGED)), spans)
    ended = await _end_imports(store, spans) if has_staged else []
    # Another node may have been faster, and the spans may have new data by now.
    is_first = has_revision(LAST_LOSS, before.revision if before else 0)
    result = await StoredRecords(node).execute(Abandon((is_first,), spans))
    if isinstance(result, Done):
        fields = {"program": name, "reason": await loss_since(node, result.revision - 1)}
        node.log("calling", Notify("store.pages.lost", Severity.ERROR, fields))
    staged = f"{STAGED}{name}/"
    if _meets((staged, end_of(staged)), spans):  # the next piece of a large agent must fail
        await staging.discard(store, staged, (has_revision(TASKS + name, 0),))
    if ended:
        raise Refused(
            "conflict", f"the new data of {', '.join(ended)} are damaged: repeat the import"
        )
    return True


def _meets(span: Span, others: Sequence[Span]) -> bool:
    return any(first < span[1] and span[0] < end for first, end in others)


async def _end_imports(store: AgentStore, spans: Sequence[Span]) -> list[str]:
    """End the tasks that would move entries out of these spans. Returns their agents, which refuse
    calls until they are imported again."""
    ended = []
    for entry in (await store.listing(TASKS)).entries:
        task = STORED_TASKS.decode(entry.value)
        staged = directory_of(task.agent)
        if task.kind == "import" and _meets((staged, end_of(staged)), spans):
            await store.execute(Delete(entry.key, entry.revision))
            ended.append(called_name(task.agent))
    return ended


class OverLostPages:
    """Executes changes of one program, and gives up the lost pages that are in their way."""

    def __init__(self, node: StoreAccess, name: str) -> None:
        self._node = node
        self._name = name
        self._deciding = trio.Lock()
        self._verdicts = 0
        self._has_given_up = False
        self.losses: list[str] = []
        """Each names the agents that this has cost."""

    async def execute(self, operation: Operation) -> StoreResult:
        """Errors: Refused, OutcomeUnknown."""
        while True:
            verdicts = self._verdicts
            try:
                return await StoredRecords(self._node).execute(operation)
            except Refused as refused:
                async with self._deciding:
                    if verdicts == self._verdicts:  # concurrent operations share one verdict
                        await self._decide(refused)
                    if not self._has_given_up:
                        raise

    async def _decide(self, refused: Refused) -> None:
        revision = consistency_of(self._node).revision()
        self._has_given_up = await give_up_pages(self._node, self._name, refused)
        self._verdicts += 1
        if self._has_given_up and (loss := await loss_since(self._node, revision)):
            self.losses.append(loss)


async def loss_since(node: StoreAccess, revision: int) -> str:
    """Name the agents whose pages were given up after this revision; "" if there are none."""
    entry = await StoredRecords(node).read(LAST_LOSS)
    if entry is None or entry.revision <= revision or not (loss := LOSSES.decode(entry.value)):
        return ""
    return described(loss)
