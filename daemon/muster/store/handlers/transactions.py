"""Control methods that change several keys in one revision, and those of leases and locks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

import trio
from msgspec.structs import replace

from muster.base.notices import RateLimitedNotices
from muster.control.requests import Caller, Handlers
from muster.store.access import StoreAccess
from muster.store.handlers.keys import check_retry_params
from muster.store.handlers.lease_extensions import LeaseExtensions
from muster.store.handlers.stored_records import (
    NEW,
    REQUEST_TIMEOUT_S,
    LockWaiters,
    StoredRecords,
    as_error,
    consistency_of,
    until_cluster_version,
)
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import store as p
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.connection import BUSY
from muster_protocol.effects import Notify
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused
from muster_protocol.limits import LIST_KEYS_MAX
from muster_protocol.store import commands, leases
from muster_protocol.store.leases import LockQueues, put_attached
from muster_protocol.store.versions import REQUIRED
from muster_protocol.types import Severity

if TYPE_CHECKING:
    from muster.control.requests import Audit
    from muster_protocol.control.bases import ChangeParams


# --- transactions ---------------------------------------------------------------------------------

LEASE_ENDED: Final = "this lease has ended: open another one"


class TransactionHandlers(Handlers[StoreAccess]):
    """The control methods of transactions on one node."""

    async def kv_delete_prefix(
        self, params: p.KvDeletePrefixParams, caller: Caller
    ) -> p.KvDeletedResult:
        command = await self._command(params, commands.DeletePrefix(params.prefix, params.limit))
        changes = {params.prefix: "delete-prefix"}
        result = await self._submit(command, params, caller, changes)
        if not isinstance(result, commands.Deleted):
            raise as_error(result, params.prefix)
        self._log(caller, changes)
        return p.KvDeletedResult(
            outcome="committed",
            revision=result.revision,
            keys=result.keys,
            more=result.more,
            repeated=result.repeated,
            session=command.session,
            request=command.request,
        )

    async def kv_transact(self, params: p.KvTransactParams, caller: Caller) -> p.KvTransactedResult:
        operation = commands.Transaction(params.conditions, params.then, params.otherwise)
        return await self._transact(params, operation, caller)

    async def leases_put(self, params: p.LeasePutParams, caller: Caller) -> p.KvTransactedResult:
        operation = put_attached(params.lease, params.key, params.value)
        result = await self._transact(params, operation, caller)
        if not result.succeeded:
            raise Refused("not-found", LEASE_ENDED)
        return result

    async def _transact(
        self, params: ChangeParams, operation: commands.Transaction, caller: Caller
    ) -> p.KvTransactedResult:
        command = await self._command(params, operation)
        possible = _changes((*operation.then, *operation.otherwise))
        result = await self._submit(command, params, caller, possible)
        if not isinstance(result, commands.Transacted):
            raise as_error(result, "")
        self._log(caller, _changes(operation.then if result.succeeded else operation.otherwise))
        return p.KvTransactedResult(
            revision=result.revision,
            succeeded=result.succeeded,
            repeated=result.repeated,
            session=command.session,
            request=command.request,
        )

    async def _command(
        self, params: ChangeParams, operation: commands.Operation
    ) -> commands.Command:
        """Errors: UsageError; Refused if the cluster does not know this operation yet."""
        check_retry_params(params)
        await until_cluster_version(self._node, REQUIRED[type(operation)])
        revision = consistency_of(self._node).revision()
        return commands.Command(
            session=params.session or self._node.entropy.token_bytes(16).hex(),
            request=params.request or 1,
            since=revision if params.since is None else params.since,
            wall=self._clock.wall(),
            operation=operation,
        )

    async def _submit(
        self,
        command: commands.Command,
        params: ChangeParams,
        caller: Caller,
        changes: Mapping[str, str],
    ) -> commands.StoreResult:
        """`changes`: key -> what may happen to it, for the log if the outcome stays unknown."""
        deadline = self._clock.now() + REQUEST_TIMEOUT_S
        is_first = params.since is None
        try:
            return await consistency_of(self._node).submit(
                command, is_first=is_first, deadline=deadline
            )
        except (OutcomeUnknown, trio.Cancelled):
            self._log(caller, changes, is_open=True)
            raise

    def _log(self, caller: Caller, changes: Mapping[str, str], *, is_open: bool = False) -> None:
        for key, verb in changes.items():
            self._audit.change(caller, verb, key, is_open=is_open)


def _changes(operations: Iterable[commands.Put | commands.Delete]) -> dict[str, str]:
    """Users' keys, each with what a transaction does to it."""
    return {
        operation.key: "put" if isinstance(operation, commands.Put) else "delete"
        for operation in operations
        if operation.key >= "\1"
    }


# --- locks ----------------------------------------------------------------------------------------
# Control methods of leases and locks.


class LockHandlers(Handlers[StoreAccess]):
    """The control methods of leases and locks on one node."""

    def __init__(
        self,
        node: StoreAccess,
        audit: Audit,
        nursery: trio.Nursery,
        extensions: LeaseExtensions | None = None,
    ) -> None:
        """`extensions`: those that the node's stop waits for."""
        super().__init__(node, audit)
        self._nursery = nursery
        self._notices = RateLimitedNotices(node.clock, lambda notice: node.log("control", notice))
        self._waiters = LockWaiters(node, nursery)
        self._extensions = extensions or LeaseExtensions(node)
        self._turns = WeakValueDictionary[str, trio.Semaphore]()

    # --- leases -------------------------------------------------------------------------------

    async def leases_open(self, params: p.LeaseParams, _caller: Caller) -> p.LeaseResult:
        await until_cluster_version(self._node, features.TRANSACTIONS)
        value = encode(leases.Lease(node=self._node.name, who=params.who))
        # A late repetition must not undo an extension.
        put = commands.Put(leases.LEASES + params.lease, value, expected=NEW)
        result = await self._records().execute(put)
        extension = None
        if isinstance(result, commands.Done) and result.entry is not None:
            extension = await self._extensions.renewed(params, replace(result.entry, value=value))
        return p.LeaseResult(message="the lease is open", extension=extension)

    async def leases_renew(self, params: p.LeaseParams, _caller: Caller) -> p.LeaseResult:
        result = await self._records().execute(commands.Renew(params.lease))
        if not isinstance(result, commands.Done) or result.entry is None:
            raise Refused("not-found", LEASE_ENDED)
        extension = await self._extensions.renewed(params, result.entry)
        return p.LeaseResult(message="the lease is renewed", extension=extension)

    async def leases_end(self, params: p.LeaseParams, _caller: Caller) -> DoneResult:
        self._extensions.forget(params.lease)
        await self._records().execute(commands.EndLease(params.lease))
        return DoneResult(message="the lease has ended")

    # --- locks --------------------------------------------------------------------------------

    async def locks_take(self, params: p.TakeParams, caller: Caller) -> p.LockResult:
        self._audit.change(caller, "lock", params.name)
        if caller.kind != "user":
            params = replace(params, who=f"{caller.who}: {params.who}".removesuffix(": "))
        # The request may be cancelled, and its claim must still end in time.
        sender, receiver = trio.open_memory_channel[p.LockResult | MusterError](1)
        wanted = trio.CancelScope()

        async def take() -> None:
            try:
                sender.send_nowait(await self._take(params, turn, wanted))
            except MusterError as error:
                sender.send_nowait(error)

        turn = self._turn_of(leases.claim_key(params.name, params.lease))
        await turn.acquire()
        self._nursery.start_soon(take)
        try:
            outcome = await receiver.receive()
        finally:
            if params.ends_with_request:
                wanted.cancel()
        if isinstance(outcome, MusterError):
            raise outcome
        return outcome

    def _turn_of(self, key: str) -> trio.Semaphore:
        """Keeps the writes of one claim in order. A client that has cancelled its wait releases
        the lock at once, and that release must not overtake the claim."""
        return self._turns.setdefault(key, trio.Semaphore(1))

    async def _take(
        self, params: p.TakeParams, turn: trio.Semaphore, wanted: trio.CancelScope
    ) -> p.LockResult:
        """Claim a lock and wait for it. The claim is withdrawn after `within_s`, or when `wanted`
        is cancelled, unless its lease had the lock before. Errors: Refused, OutcomeUnknown."""
        try:
            key, claimed_at, token, others = await self._claim(params)
        finally:
            turn.release()
        revision = consistency_of(self._node).revision()
        if not token:
            with self._waiters.watching() as watch:
                if not await watch.until_queued(key, claimed_at):
                    raise Refused("not-found", LEASE_ENDED)
                with wanted, self._clock.move_on_after(params.within_s):
                    if not (token := await watch.until_acquired(key)):
                        raise Refused("not-found", LEASE_ENDED)
                revision = watch.revision
        # A token from before this claim may be in use: its holder has only asked again.
        if token and (token < claimed_at or not wanted.cancel_called):
            return p.LockResult(
                name=params.name, token=token, revision=revision, other_places=others
            )
        await self._records().execute(leases.release(params.name, params.lease, claimed_at))
        reason = f"others have the lock {params.name}: muster locks shows them"
        if others:
            reason = f"{leases.places_warning(params.name, params.places, others)}; {reason}"
        raise Refused("timed-out", reason, {BUSY: True})

    async def _claim(self, params: p.TakeParams) -> tuple[str, int, int, int]:
        """Claim a lock. Returns the claim's key, the revision at which it was made, its fencing
        token if the lock has capacity for all claims, and `LockResult.other_places`. Errors:
        Refused if the lease has ended."""
        key = leases.claim_key(params.name, params.lease)
        records = self._records()
        claimed = leases.LockClaim(
            node=self._node.name, who=params.who, places=params.places, value=params.value
        )
        result = await records.execute(leases.claim(params.name, params.lease, claimed))
        if not isinstance(result, commands.Transacted):
            raise as_error(result, params.name)
        if not result.succeeded:
            raise Refused("not-found", LEASE_ENDED)
        limit = min(params.places + 1, LIST_KEYS_MAX)
        first = await records.execute(commands.List(leases.claim_key(params.name, ""), limit=limit))
        assert isinstance(first, commands.Done), "a listing always succeeds"
        token = 0 if first.more else LockQueues(first.entries).token(key)
        places = (leases.CLAIMS.decode(entry.value).places for entry in first.entries)
        others = next((each for each in places if each != params.places), 0)
        if others:
            fields = {"lock": params.name, "places": params.places, "other_places": others}
            notice = Notify("locks.places.differ", Severity.WARNING, fields)
            self._notices.report(params.name, notice)
        return key, result.revision, token, others

    async def locks_give(self, params: p.GiveParams, _caller: Caller) -> DoneResult:
        key = leases.claim_key(params.name, params.lease)
        records = self._records()
        async with self._turn_of(key):
            if (claim := await records.read(key)) is not None:
                await records.execute(leases.release(params.name, params.lease, claim.revision))
        return DoneResult(message=f"{params.name} is free for the next one")

    async def locks_list(self, params: p.LocksParams, _caller: Caller) -> p.LocksResult:
        prefix = leases.claim_key(params.name, "") if params.name else leases.LOCKS
        by_lock: dict[str, list[commands.KeyValue]] = {}
        for entry in await self._records().list_prefix(prefix):
            by_lock.setdefault(leases.lock_of(entry.key), []).append(entry)
        rows = [
            p.LockRow(name=name, claims=self._claims(by_lock[name])) for name in sorted(by_lock)
        ]
        return p.LocksResult(locks=rows)

    def _claims(self, entries: list[commands.KeyValue]) -> list[p.ClaimRow]:
        rows = []
        now = self._clock.wall()
        queues = LockQueues(entries)
        tokens = {entry.key: entry.created for entry in queues.holders(entries[0].key)}
        for entry in sorted(entries, key=lambda entry: entry.created):
            claim = leases.CLAIMS.decode(entry.value)
            rows.append(
                p.ClaimRow(
                    node=claim.node,
                    who=claim.who,
                    value=claim.value,
                    token=tokens.get(entry.key, 0),
                    age_s=max(0.0, now - entry.wall),
                    places=claim.places,
                )
            )
        return rows

    def _records(self) -> StoredRecords:
        return StoredRecords(self._node)
