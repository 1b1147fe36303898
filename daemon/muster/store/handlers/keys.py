"""Control methods of the store: read, change, list and watch keys, make a backup.

A put comes from the control server, and goes through the consistency manager to `store/requests`.
All changes of one loop iteration go there together. Each client gets its reply when its change
completes. The other requests have one method each.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncGenerator, Iterator, Sequence
from contextlib import aclosing, contextmanager

import msgspec
import trio
from msgspec.structs import replace

from muster.control.requests import Caller, Handlers, Live, PendingRequest, Push
from muster.store.access import StoreAccess
from muster.store.handlers.copies import store_copy
from muster.store.handlers.stored_records import (
    REQUEST_TIMEOUT_S,
    StoredRecords,
    as_error,
    consistency_of,
)
from muster.store.proposals import ChangeOutcome, PendingChange, Resume
from muster.version import __version__
from muster_protocol.agents.stored_agents import described, incomplete_agents
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration
from muster_protocol.control import methods as m
from muster_protocol.control import store as p
from muster_protocol.errors import OutcomeUnknown, Refused, UsageError
from muster_protocol.limits import VALUE_BYTES_MAX
from muster_protocol.programs.records import LAST
from muster_protocol.store import commands
from muster_protocol.store.history import Compacted, Page, WatchKeys
from muster_protocol.store.losses import Loss
from muster_protocol.store.slices import Captured


class StoreHandlers(Handlers[StoreAccess]):
    """Handles the store's control methods on one node."""

    # --- keys ---------------------------------------------------------------------------------

    async def kv_get(self, params: p.KvGetParams, _caller: Caller) -> p.KvResult:
        result, outcome, age_s = await self._read(commands.Get(params.key), params)
        if not isinstance(result, commands.Done):
            raise as_error(result, params.key)
        entry = key_row(result.entry) if result.entry is not None else None
        return p.KvResult(outcome=outcome, revision=result.revision, entry=entry, age_s=age_s)

    async def kv_list(self, params: p.KvListParams, caller: Caller) -> p.KvListResult:
        """One page, from the ranges of keys that the caller may use. It has the revision of the
        first read, so that a watch from there misses nothing."""
        result: p.KvListResult | None = None
        for text, is_prefix in caller.rights.ranges("use", params.prefix):
            limit = params.limit if is_prefix else 1
            page = await self._page(replace(params, prefix=text, limit=limit))
            found = [entry for entry in page.entries if is_prefix or entry.key == text]
            if result is not None and result.entries:
                found = result.entries + found
                if len(found) > params.limit or len(encode(found)) > VALUE_BYTES_MAX:
                    return replace(result, more=True)
            result = replace(result or page, entries=found, more=is_prefix and page.more)
            if result.more:
                break
        assert result is not None, "a request without a range is refused"
        return result

    async def _page(self, params: p.KvListParams) -> p.KvListResult:
        after = params.after if params.prefix else max(params.after, LAST)
        operation = commands.List(params.prefix, after, params.limit)
        result, outcome, age_s = await self._read(operation, params)
        if not isinstance(result, commands.Done):
            raise as_error(result, params.prefix)
        return p.KvListResult(
            outcome=outcome,
            revision=result.revision,
            entries=[key_row(entry) for entry in result.entries],
            more=result.more,
            age_s=age_s,
        )

    async def _read(
        self, operation: commands.Operation, params: p.KvGetParams | p.KvListParams
    ) -> tuple[commands.StoreResult, str, float | None]:
        """Returns the result, its `outcome` and its `age_s`: see `KvResult`."""
        if params.stale and params.seen is not None:
            raise UsageError("a read is either stale or local")
        if params.stale:
            result, age_s = await consistency_of(self._node).read_stale(operation)
            return result, "stale", age_s
        if params.seen is not None:
            local = await consistency_of(self._node).read_causal(operation, params.seen)
            if local is not None:
                result, local_age_s = local
                return result, "local", local_age_s
        return await StoredRecords(self._node).execute(operation), "committed", None

    def kv_put(self, asks: Sequence[PendingRequest]) -> None:
        """Answer all `kv.put` and `kv.delete` requests of one loop iteration, each when its
        change completes."""
        deadline = self._clock.now() + REQUEST_TIMEOUT_S
        wall = self._clock.wall()
        try:
            consistency = consistency_of(self._node)
        except Refused as refused:
            for ask in asks:
                ask.answer(refused)
            return
        revision = consistency.revision()
        changes = []
        for ask in asks:
            params = ask.params
            try:
                command = self._command(params, revision, wall)
            except UsageError as error:
                ask.answer(error)
            else:
                is_first = params.since is None
                changes.append(
                    PendingChange(command, deadline, self._on_change_done, ask, is_first)
                )
        consistency.submit_all(changes)

    kv_delete = kv_put

    def _command(self, params: p.KvChangeParams, revision: int, wall: float) -> commands.Command:
        check_retry_params(params)
        operation: commands.Operation
        if isinstance(params, p.KvPutParams):
            operation = commands.Put(params.key, params.value, params.expected)
        else:
            operation = commands.Delete(params.key, params.expected)
        session = params.session or self._node.entropy.token_bytes(16).hex()
        since = revision if params.since is None else params.since
        return commands.Command(session, params.request or 1, since, wall, operation)

    def _on_change_done(self, change: PendingChange, outcome: ChangeOutcome) -> None:
        """Answer the client of a change."""
        ask = change.request
        if isinstance(outcome, commands.Done):
            self._audit_change(change)
            ask.answer(self._change_result(change, outcome))
        elif callable(outcome):  # it needs another attempt, and may have taken effect
            self._audit_change(change, is_open=True)
            ask.answer(functools.partial(self._retry_change, change, outcome))
        elif isinstance(outcome, Exception):
            if isinstance(outcome, OutcomeUnknown):
                self._audit_change(change, is_open=True)
            ask.answer(outcome)
        else:
            ask.answer(as_error(outcome, ask.params.key))

    def _audit_change(self, change: PendingChange, *, is_open: bool = False) -> None:
        ask = change.request
        verb = "put" if isinstance(change.command.operation, commands.Put) else "delete"
        self._audit.change(ask.caller, verb, ask.params.key, is_open=is_open)

    async def _retry_change(self, change: PendingChange, resume: Resume) -> p.KvResult:
        outcome = await resume()
        if not isinstance(outcome, commands.Done):
            raise as_error(outcome, change.request.params.key)
        return self._change_result(change, outcome)

    def _change_result(self, change: PendingChange, outcome: commands.Done) -> p.KvResult:
        """The reply to a change that has succeeded."""
        ask = change.request
        command = change.command
        row = None
        if isinstance(command.operation, commands.Put):
            entry = outcome.entry
            assert entry is not None
            row = p.KeyRow(
                key=entry.key,
                value=ask.params.value,  # the result does not repeat it
                revision=entry.revision,
                created=entry.created,
                version=entry.version,
            )
        return p.KvResult(
            outcome="committed",
            revision=outcome.revision,
            entry=row,
            repeated=outcome.repeated,
            session=command.session,
            request=command.request,
        )

    # --- backups ------------------------------------------------------------------------------

    async def store_backup(
        self, params: p.BackupParams, caller: Caller
    ) -> AsyncGenerator[p.BackupItem]:
        copying = store_copy(self._node, is_stale=params.stale, salvages=params.salvage)
        async with copying as (voter, captured, loss):
            self._audit.command(caller, "store backup", {"revision": captured.revision})
            slices = captured.slices()
            count = 0
            yield p.BackupItem(header=self._backup_header(captured, voter.committed_configuration))
            # Agents that were marked earlier count, too, or `--keep` would delete their last copy.
            agents = await voter.pager.stored.run_for_client(lambda: {*incomplete_agents(captured)})
            while part := await voter.pager.stored.run_for_client(lambda: next(slices, b"")):
                count += 1
                yield p.BackupItem(slice=part)
        lacking = Loss(sorted(agents.union(loss.agents)), loss.others, loss.rollbacks)
        yield p.BackupItem(slices=count, lacks=described(lacking) if lacking else "")

    def _backup_header(self, captured: Captured, electorate: Configuration) -> p.BackupHeader:
        return p.BackupHeader(
            cluster=self._node.cluster_identity.cluster,
            label=self._node.config.cluster.label,
            node=self._node.name,
            build=__version__,
            wall=self._clock.wall(),
            revision=captured.revision,
            version=captured.version,
            voters=electorate.size,
        )


def check_retry_params(params: m.ChangeParams) -> None:
    """Errors: UsageError where session, request and since do not go together."""
    if (params.session is None) != (params.request == 0):
        raise UsageError("give both session and request, or neither; requests count from 1")
    if params.since is not None and params.session is None:
        raise UsageError("only a request with a session can be repeated")


def key_row(entry: commands.KeyValue) -> p.KeyRow:
    """An entry as clients see it."""
    return p.KeyRow(
        key=entry.key,
        value=entry.value,
        revision=entry.revision,
        created=entry.created,
        version=entry.version,
    )


# --- watches --------------------------------------------------------------------------------------
# The control method `kv.watch`.
#
# All clients that watch the same keys share one watch, whose task writes each change to all of
# them. So a hundred of them cost little more than one. A node without a replica of the store needs
# only one stream for them, too. A client that is behind, because it resumes or reads slowly, has a
# watch of its own until it has caught up.


class WatchHandlers:
    """The control method `kv.watch` on one node. `nursery` runs the tasks of shared watches."""

    def __init__(self, node: StoreAccess, nursery: trio.Nursery) -> None:
        self._node = node
        self._nursery = nursery
        self._shared: dict[str, SharedWatch] = {}

    async def kv_watch(
        self, params: p.KvWatchParams, _caller: Caller
    ) -> AsyncGenerator[p.KvWatchItem | Live]:
        after = (
            await StoredRecords(self._node).revision_of_quorum()
            if params.after is None
            else params.after
        )
        yield p.KvWatchItem(revision=after)
        try:
            await self._check_reached(after)
            while True:
                with self._sharing(params.prefix, after) as shared:
                    while shared.error is None:
                        if after >= shared.revision:  # the client has seen as much as the others
                            subscriber = Subscriber(shared, after)
                            yield subscriber.follow
                            after = subscriber.after
                            continue
                        async with aclosing(self._pages(params.prefix, after)) as pages:
                            async for page in pages:
                                yield _item(page)
                                after = page.revision
                                if after >= shared.revision:
                                    break
                if not isinstance(shared.error, Compacted) or after < shared.error.revision:
                    raise shared.error  # otherwise, the history has all that this client lacks
        except Compacted as compacted:
            yield p.KvWatchItem(revision=compacted.revision, forgotten=True)

    async def _check_reached(self, after: int) -> None:
        """Errors: Compacted if the store has never had this revision. The client knows it from a
        cluster that was replaced since, and would miss all changes up to that number. The next
        revision is allowed, because programs that were written for etcd add 1."""
        if after > consistency_of(self._node).revision() + 1:
            revision = await StoredRecords(self._node).revision_of_quorum()
            if after > revision + 1:
                raise Compacted(revision)

    def _pages(self, prefix: str, after: int) -> AsyncGenerator[Page]:
        return consistency_of(self._node).watch(WatchKeys(prefix, after))

    @contextmanager
    def _sharing(self, prefix: str, after: int) -> Iterator[SharedWatch]:
        """The shared watch of these keys. The last client ends it. `after`: where a new one
        begins."""
        shared = self._shared.get(prefix)
        if shared is None or shared.error is not None:
            shared = self._shared[prefix] = SharedWatch(after)
            self._nursery.start_soon(shared.run, self._pages(prefix, after))
        shared.clients += 1
        try:
            yield shared
        finally:
            shared.clients -= 1
            if not shared.clients:
                shared.scope.cancel()
                if self._shared.get(prefix) is shared:
                    del self._shared[prefix]


class SharedWatch:
    """One watch for several clients."""

    def __init__(self, after: int) -> None:
        self.revision = after
        """The subscribers have got all changes up to this revision."""
        self.clients = 0
        self.subscribers: dict[Subscriber, None] = {}
        self.scope = trio.CancelScope()
        self.error: Compacted | Refused | None = None
        """Why it has ended."""

    async def run(self, pages: AsyncGenerator[Page]) -> None:
        """Send all changes to the subscribers, until `scope` is cancelled or the watch fails."""
        with self.scope:
            try:
                async with aclosing(pages):
                    async for page in pages:
                        self.revision = page.revision
                        item = msgspec.Raw(encode(_item(page)))
                        for subscriber in tuple(self.subscribers):
                            subscriber.send(page, item)
            except (Compacted, Refused) as error:
                self.error = error
                for subscriber in tuple(self.subscribers):
                    subscriber.leave()


class Subscriber:
    """A client that has seen all changes up to `after`, and gets the next ones from `shared`."""

    def __init__(self, shared: SharedWatch, after: int) -> None:
        self.after = after
        self._shared = shared
        self._push: Push | None = None
        self._has_left = trio.Event()

    async def follow(self, push: Push) -> None:
        """Return when the client reads slowly, or when the watch has ended."""
        self._push = push
        self._shared.subscribers[self] = None
        try:
            await self._has_left.wait()
        finally:
            self._shared.subscribers.pop(self, None)

    def leave(self) -> None:
        """Get no more pages, and end `follow`."""
        del self._shared.subscribers[self]
        self._has_left.set()

    def send(self, page: Page, item: msgspec.Raw) -> None:
        """Send the client a page, without the changes that it has seen. `item`: the encoded
        page."""
        assert self._push is not None, "it follows"
        if page.revision <= self.after:
            return
        if page.changes and page.changes[0].revision <= self.after:
            newer = tuple(change for change in page.changes if change.revision > self.after)
            item = msgspec.Raw(encode(_item(Page(page.revision, newer))))
        self.after = page.revision
        if not self._push(item):
            self.leave()


def _item(page: Page) -> p.KvWatchItem:
    changes = [
        p.KeyChange(
            key=change.key,
            revision=change.revision,
            entry=key_row(change.entry) if change.entry is not None else None,
        )
        for change in page.changes
        if change.key >= "\1"
    ]
    return p.KvWatchItem(revision=page.revision, changes=changes)
