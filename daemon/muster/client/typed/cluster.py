"""The methods of the client itself, and those for signals and administrators."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Mapping
from contextlib import AbstractContextManager
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from muster.client._blocks import asynccontextmanager
from muster.client._lease_clock import now, who
from muster.client.errors import LeaseLost, NotFound
from muster.client.typed.leases import AsyncLease, Lock, deadline
from muster.client.typed.requests import AsyncRequests
from muster_protocol.control import methods as m
from muster_protocol.control.signals import SignalItem
from muster_protocol.control.store import LockRow, LocksResult, VoteParams, VoteResult
from muster_protocol.errors import MusterError

if TYPE_CHECKING:
    from muster.client._renewal import Renewal
    from muster.client.agents import AsyncAgentOf
    from muster.client.calls import Seen
    from muster.client.job_leases import LeaseRenewer
    from muster.client.target import Target
    from muster.client.typed.live_variable import AsyncLiveVariable
    from muster.client.typed.queue import AsyncQueue
    from muster.client.typed.transport import AsyncTransport

VOTE_MARGIN_S: Final = 25.0
"""How much longer than for its replies a vote may take: the store gets a question, and a result."""


class AsyncCluster:
    """The typed methods of the client itself. Its subclass adds the `AsyncTransport`."""

    if TYPE_CHECKING:
        _target: Target
        _seen: Seen

        def agent(self, name: str, key: str = "") -> AsyncAgentOf: ...

        async def call(self, method: str, params: Any = None, /, **fields: Any) -> Any: ...

        async def _change(self, method: str, /, **fields: Any) -> Any: ...

        def _items(self, method: str, /, **fields: Any) -> AsyncIterator[Any]: ...

        async def _pause(self, seconds: float) -> None: ...

        async def _tidy(self, method: str, /, **fields: Any) -> None: ...

        def _until_lost(self) -> AbstractContextManager[Renewal]: ...

    @asynccontextmanager
    async def lock(
        self, name: str, *, places: int = 1, value: str = "", timeout_s: float | None = None
    ) -> AsyncGenerator[Lock]:
        """Take the cluster-wide lock `name`, and hold it for the block. Yields a `Lock`.

            async with cluster.lock("backup", timeout_s=60.0) as lock:
                await cluster.kv.transact([lock.held], then=[muster.Put("backup/by", b"me")])

        - `places`: how many may hold it at once, which makes it a semaphore. Use the same number
          everywhere.
        - `value`: what others see in `locks()`, such as the leader's address in an election.
        - `timeout_s`: seconds to wait for the lock; None waits forever.

        Waiters are served in order. The lock is not reentrant: a nested block waits for itself. If
        this process dies, the next holder gets the lock after 10 s. A planned restart of the daemon
        does not end the lock. Nor does a forked child that leaves the block.

        If this host loses the cluster, an asynchronous block is cancelled before others get the
        lock. Blocking code cannot be interrupted, and learns of it only at the end of the block. So
        guard your writes with `lock.held` or `lock.token`.

        Errors: TimedOut if the lock was not free in time; LeaseLost if it was lost.
        """
        until = deadline(timeout_s)
        is_acquired = False
        while not is_acquired:
            try:
                async with self.lease() as lease:  # the end of the lease releases the lock
                    lock = await lease._acquire(name, places, value, until)
                    is_acquired = True
                    yield lock
            except LeaseLost:
                if is_acquired:
                    raise

    @asynccontextmanager
    async def lease(self) -> AsyncGenerator[AsyncLease]:
        """Open a lease for the block. It holds ephemeral keys and locks, which go when the block
        ends, or 10 s after this process dies. A background thread renews it.

            async with cluster.lease() as lease:
                await lease.put("tills/1", b"open")

        Errors: LeaseLost if it could not be renewed. An asynchronous block is cancelled then; a
        blocking one gets the error at its end.
        """
        with self._until_lost() as renewal:
            try:
                await self._open_lease(renewal)
            except BaseException as error:
                if not isinstance(error, MusterError | GeneratorExit):
                    renewal.discard()
                raise
            try:
                renewal.start()
                yield AsyncLease(self, renewal)
            finally:
                if not renewal.is_inherited:
                    renewal.stop()
                    if not renewal.is_lost:
                        await self._tidy("leases.end", lease=renewal.holding.lease)

    async def _open_lease(self, renewal: Renewal) -> None:
        """Open a lease that has time left. Errors: LeaseLost; those of any request."""
        holding = renewal.holding
        params = {"lease": holding.lease, "restart_check": renewal.extension.check}
        sent_at = now()
        renewal.confirmed(await self.call("leases.open", who=who(), **params), sent_at)
        if now() >= holding.renew_at:  # the request has waited for the daemon, or for a leader
            sent_at = now()
            try:
                renewal.confirmed(await self.call("leases.renew", **params), sent_at)
            except NotFound as error:
                raise LeaseLost from error
        if now() >= holding.stop_at:
            raise LeaseLost

    async def locks(self, name: str = "") -> list[LockRow]:
        """List all locks that are in use, or only the lock `name`.

        Each has its `claims` in the order in which they are served, with `node`, `who`, `value` and
        `token`. The token of a waiter is 0.
        """
        result: LocksResult = await self.call("locks.list", name=name)
        return result.locks

    async def vote(
        self,
        question: str,
        subject: str = "",
        *,
        within_s: float = 30.0,
        need: int | None = None,
        by: str = "",
        hold: bool = False,
    ) -> VoteResult:
        """Ask all hosts whether something may happen, as `muster vote` does. It is accepted if none
        rejects and enough accept. The result has `accepted`, a `reason`, and the `answers`.

        - `question`, `subject`: such as "restart" and "web2". Each host runs its command for the
          question.
        - `within_s`: seconds to wait for replies.
        - `need`: how many must accept; None means more than half.
        - `by`: an agent whose instances vote instead of the hosts.
        - `hold`: keep an accepted question busy until `admin.end_vote`, even if this process dies.
        """
        params = VoteParams(
            question=question, subject=subject, within_s=within_s, need=need, by=by, hold=hold
        )
        return await self.call("votes.ask", params, timeout_s=within_s + VOTE_MARGIN_S)

    def variable(self, name: str) -> AsyncLiveVariable:
        """Return a handle to the `muster.Variable` called `name`, with `ask`, `tell` and `best`.
        Its attribute `value` follows the variable, even while this host is isolated.

            trial = await cluster.variable("knobs").ask()
            threads = cluster.variable("threads").value
        """
        from muster.client.typed.live_variable import AsyncLiveVariable  # few programs need it

        if name not in self._variables:
            self._variables[name] = AsyncLiveVariable(self._target, name, self.agent(name))
        return self._variables[name]

    @cached_property
    def _variables(self) -> dict[str, AsyncLiveVariable]:
        return {}

    def queue(self, name: str) -> AsyncQueue:
        """Return a handle to the `muster.Queue` called `name`, to put jobs and to consume them.
        This sends no request, and does not create the queue: `muster run` does.

            await cluster.queue("mails").put({"to": "anna@example.org"})
        """
        from muster.client.typed.queue import AsyncQueue  # other programs need no thread

        return AsyncQueue(self, name)

    async def _put_job(self, queue: AsyncQueue, job: dict[str, Any], timeout_s: float) -> str:
        """Add a job with these parameters of the action `put`."""
        return str(await queue._call("put", timeout_s=timeout_s, **job))

    @cached_property
    def _renewer(self) -> LeaseRenewer:
        from muster.client.job_leases import LeaseRenewer

        return LeaseRenewer(self._target)

    async def status(self) -> m.StatusResult:
        """Return the cluster's health as this node sees it, like `muster status`.

        `verdict` is "HEALTHY", "DEGRADED", "NOT QUORATE" or "FOUNDING", and `problems` lists what
        is wrong. It works without a quorum.
        """
        return await self.call("status")

    async def members(self) -> list[m.MemberRow]:
        """List the members that this node knows, each with its `name`, `address`, `state` and
        `role`."""
        result: m.MembersResult = await self.call("members")
        return result.members

    async def info(self, node: str = "") -> m.InfoResult:
        """Return details of the member `node`, by default of this one, like `muster info`."""
        return await self.call("info", node=node)

    async def version(self) -> m.VersionResult:
        """Return the release of this host's daemon, and the versions of its protocols."""
        return await self.call("version")

    def events(
        self, pattern: str = "**", *, since: float = 0.0, limit: int = 50, follow: bool = False
    ) -> AsyncIterator[m.EventItem]:
        """Iterate over the cluster's recent events as this node saw them, like `muster events`.

        - `pattern`: selects event types. `*` matches one word, and `**` any number.
        - `since`: only events after this Unix time.
        - `limit`: at most this many past events, the newest.
        - `follow`: then wait for new events, forever.

        Errors: Unreachable if the daemon stops while you follow.
        """
        return self._items("events", pattern=pattern, since=since, limit=limit, follow=follow)


class AsyncSignals:
    """`cluster.signals`: publish/subscribe across the cluster. Delivery is best effort, so use the
    store or a queue for what must not be lost."""

    def __init__(self, client: AsyncTransport) -> None:
        self._client = client

    async def send(
        self, signal_type: str, data: Mapping[str, Any] | None = None, *, subject: str = ""
    ) -> None:
        """Publish a signal to all members, and to the agents whose `routes` match.

        - `signal_type`: a dotted lower-case name that ends in the past tense.
        - `data`: its payload. The whole signal may have 64 KiB.
        - `subject`: optionally, what it is about.

        It does not wait for any receiver:

            await cluster.signals.send("shop.order.paid", {"id": 7})

        Errors: UsageError if the type is invalid.
        """
        await self._client.call(
            "signals.send", type=signal_type, data=dict(data or {}), subject=subject
        )

    def listen(self, pattern: str = "**") -> AsyncIterator[SignalItem]:
        """Iterate over the signals that match `pattern`, from the start of the loop on. `*` matches
        one word of the type, and `**` any number. Each item has `type`, `data`, `subject`, `source`
        and `wall`.

        Errors: Unreachable when the daemon stops. Unlike a watch, this does not resume.
        """
        return self._client._items("signals.tail", pattern=pattern)


class AsyncAdmin(AsyncRequests):
    """`cluster.admin`: the administrative commands, for members, voters, alerts and backups. Unlike
    the `muster` command, these methods do not ask for confirmation."""

    async def metrics(self) -> str:
        """Return this daemon's metrics in Prometheus' text format."""
        result: m.MetricsResult = await self._client.call("debug.metrics")
        return result.text
