"""The clients of a simulated cluster, their requests and the replies.

A client sends one request at a time, to any running node. It retries changes as the real clients
do, until its time is up: with its session, its number and the revision that was known before the
first attempt, also at another node. All answers go into the history that is checked for
linearizability. Another checker gets all acknowledged changes. Each transaction has a session of
its own, so that the client can still ask for its result after the faults (`resolve_in_doubt`).

Every value is written only once (client and number), so each read identifies its write. This makes
checks faster and explanations shorter.
"""

from __future__ import annotations

import contextlib
import functools
from contextlib import aclosing
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec
import trio

from muster.control.requests import Audit, Caller
from muster.node.node import Node
from muster.store.handlers.keys import StoreHandlers, WatchHandlers
from muster.store.handlers.transactions import LockHandlers
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.control.bases import Result
from muster_protocol.control.store import KvGetParams, KvWatchItem, KvWatchParams
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused
from muster_protocol.store import commands
from muster_simulator.checkers.history import HistoryRecorder, request_of, requests_of
from muster_simulator.checkers.store_rules import AcknowledgedWrites, LocalReads, WatchedKeys
from muster_simulator.cluster import ProcessGone, ProcessState, SimCluster, SimNode

if TYPE_CHECKING:
    import random


# --- control --------------------------------------------------------------------------------------
# The control methods of simulated nodes that keep a state between requests: locks and watches.
#
# Each simulated process has one object of each, as a daemon does.

ME = Caller(pid=1, uid=0, gid=0)


class Methods(msgspec.Struct, frozen=True):
    """The control methods of one process."""

    node: Node
    keys: StoreHandlers
    locks: LockHandlers
    watches: WatchHandlers


class Control:
    """Makes the `Methods` of each process of a cluster, and keeps them as long as it runs."""

    def __init__(self) -> None:
        self._methods: dict[str, Methods] = {}

    def of(self, sim: SimNode) -> Methods:
        """The methods of the node's present process. Errors: Refused while it starts."""
        if not sim.has_started or sim.process is None:
            raise Refused("down", "it is just starting")
        node = sim.running
        methods = self._methods.get(sim.name)
        if methods is None or methods.node is not node:
            audit = Audit(clock=node.world.clock, notify=node.notify, every_change=lambda: False)
            locks = LockHandlers(node.ports, audit, sim.process)
            watches = WatchHandlers(node.ports, sim.process)
            methods = Methods(node, StoreHandlers(node.ports, audit), locks, watches)
            self._methods[sim.name] = methods
        return methods


# --- workload -------------------------------------------------------------------------------------

StoreOperation = commands.Put | commands.Get | commands.Delete | commands.Transaction
Weight = Annotated[float, msgspec.Meta(ge=0, le=1e6)]

ATTEMPT_TIMEOUT_S: Final = 3.0
"""The timeout of one attempt. Then the client tries the next node."""

RETRY_INTERVAL_S: Final = 0.1
"""The delay between attempts."""

PROOF_TIMEOUT_S: Final = 20.0
"""The timeout of the final proof that a node answers: some timeouts and a few attempts."""

STAY_PROBABILITY: Final = 0.9
"""The probability that a client stays with its node, because connections are kept."""


class Workload(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The number of clients and the mix of requests. The mix is given as relative weights."""

    clients: Annotated[int, msgspec.Meta(ge=0, le=100)] = 3
    rate_per_s: Annotated[float, msgspec.Meta(gt=0, le=10_000)] = 10.0
    """The total of all clients in a healthy cluster."""

    keys: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 5
    """With few keys, requests conflict, and a wrong history seldom has a valid order by chance."""

    value_bytes: Annotated[int, msgspec.Meta(ge=0, le=65_536)] = 16
    give_up_s: Annotated[float, msgspec.Meta(gt=0, le=600)] = 10.0
    put: Weight = 4.0
    get: Weight = 4.0
    cas: Weight = 1.5
    delete: Weight = 0.5
    transact: Weight = 0.0
    watches: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    """How many more clients watch the keys."""

    locks: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    """How many more clients take locks."""

    readers: Annotated[int, msgspec.Meta(ge=0, le=100)] = 0
    """How many more clients read from the nodes' local replicas."""

    def __post_init__(self) -> None:
        if not self.put + self.get + self.cas + self.delete + self.transact:
            raise ValueError("put, get, cas, delete, transact are all 0: there is nothing to ask")


class OperationCounts(msgspec.Struct):
    """The number of operations by their result."""

    ok: int = 0
    failed: int = 0
    unknown: int = 0
    repeated: int = 0
    """Attempts after the first one of an operation."""


class Clients:
    """All clients of one run."""

    def __init__(
        self,
        cluster: SimCluster,
        workload: Workload,
        *,
        rng: random.Random,
        history: HistoryRecorder,
        acknowledged: AcknowledgedWrites,
    ) -> None:
        self._cluster = cluster
        self._workload = workload
        self._rng = rng
        self._history = history
        self._acknowledged = acknowledged
        self._revisions: dict[str, int] = {}
        self._in_doubt: list[tuple[_Attempts, commands.Transaction, list[int]]] = []
        """The transactions without a result, each with its requests in the history."""
        self.counts = OperationCounts()
        self.last_ok_at = 0.0

    async def run(self) -> None:
        """Send requests until cancelled. Requests in flight then have an unknown outcome."""
        async with trio.open_nursery() as nursery:
            for number in range(self._workload.clients):
                nursery.start_soon(self._client, number)

    async def _client(self, number: int) -> None:
        session = self._rng.randbytes(16).hex()
        sim = self._rng.choice(self._cluster.nodes)
        request = 0
        gap_s = self._workload.clients / self._workload.rate_per_s
        while True:
            await trio.sleep(self._rng.expovariate(1.0 / gap_s))
            if self._rng.random() > STAY_PROBABILITY:
                sim = self._rng.choice(self._cluster.nodes)
            request += 1
            operation = self._operation(number, request)
            its_session = session
            if isinstance(operation, commands.Transaction):
                its_session = self._rng.randbytes(16).hex()
            timeout_s = self._workload.give_up_s
            attempt = _Attempts(its_session, request, operation, sim, timeout_s=timeout_s)
            await self._submit(f"c{number}", attempt)

    def _operation(self, client: int, request: int) -> StoreOperation:
        load = self._workload
        key = f"key {self._rng.randrange(self._workload.keys)}"
        value = f"{client}.{request}".encode().ljust(load.value_bytes, b".")
        kinds: tuple[tuple[float, StoreOperation], ...] = (
            (load.put, commands.Put(key, value)),
            (load.get, commands.Get(key)),
            (load.cas, commands.Put(key, value, expected=self._revisions.get(key, 0))),
            (load.delete, commands.Delete(key)),
            (load.transact, self._transaction(value)),
        )
        operations = [operation for _, operation in kinds]
        weights = [weight for weight, _ in kinds]
        return self._rng.choices(operations, weights)[0]

    def _transaction(self, value: bytes) -> commands.Transaction:
        """Put the same value to some keys, if some of them have not changed."""
        rng = self._rng
        count = self._workload.keys
        keys = [f"key {key}" for key in rng.sample(range(count), rng.randint(1, min(3, count)))]
        compared = [key for key in keys if rng.random() < 0.4]
        return commands.Transaction(
            tuple(
                commands.Condition(k, "revision", "=", self._revisions.get(k, 0)) for k in compared
            ),
            tuple(commands.Put(key, value) for key in keys),
            (commands.Put(keys[0], value + b"!"),) if rng.random() < 0.3 else (),
        )

    async def prove(self, sim: SimNode, session: str) -> bool:
        """Whether this node itself answers a write and a read."""
        key = f"proof {sim.name}"
        operations: tuple[StoreOperation, ...] = (commands.Put(key, b"proof"), commands.Get(key))
        for request, operation in enumerate(operations, start=1):
            before = self.counts.ok
            attempt = _Attempts(
                session, request, operation, sim, timeout_s=PROOF_TIMEOUT_S, stays=True
            )
            await self._submit("proof", attempt)
            if self.counts.ok == before:
                return False
        return True

    async def resolve_in_doubt(self) -> bool:
        """After the faults, ask for the results of the transactions in doubt. False if one is not
        answered."""
        for attempt, operation, numbers in self._in_doubt:
            attempt.stays = True
            attempt.timeout_s = PROOF_TIMEOUT_S
            result = await self._retry_until_result(attempt)
            if not isinstance(result, commands.Transacted):
                return False
            self._record_transaction(operation, numbers, result)
        return True

    # --- one operation ------------------------------------------------------------------------

    async def _transact(
        self, client: str, attempt: _Attempts, operation: commands.Transaction
    ) -> None:
        now = trio.current_time()
        history = self._history
        numbers = [history.invoke(client, each, now) for each in requests_of(operation)]
        result = None
        try:
            result = await self._retry_until_result(attempt)
        finally:
            if isinstance(result, commands.Transacted):
                self._record_transaction(operation, numbers, result)
            elif attempt.is_refused:
                self.counts.failed += 1
                for number in numbers:
                    history.fail(number, trio.current_time())
            else:
                self.counts.unknown += 1
                self._in_doubt.append((attempt, operation, numbers))

    def _record_transaction(
        self, operation: commands.Transaction, numbers: list[int], result: commands.Transacted
    ) -> None:
        self.counts.ok += 1
        self.last_ok_at = trio.current_time()
        self._history.transacted(numbers, operation, result, self.last_ok_at)
        for put in operation.then if result.succeeded else operation.otherwise:
            assert isinstance(put, commands.Put)
            self._revisions[put.key] = result.revision
            self._acknowledged.acknowledged(put.key, result.revision, put.value)

    async def _submit(self, client: str, attempt: _Attempts) -> None:
        operation = attempt.operation
        if isinstance(operation, commands.Transaction):
            await self._transact(client, attempt, operation)
            return
        request = request_of(operation)
        number = self._history.invoke(client, request, trio.current_time())
        is_settled = False
        try:
            result = await self._retry_until_result(attempt)
            now = trio.current_time()
            is_settled = True
            if result is None and not (attempt.is_in_doubt or attempt.is_in_flight):
                # Every attempt was refused, so the operation certainly had no effect.
                self.counts.failed += 1
                self._history.fail(number, now)
            elif result is None or isinstance(result, commands.Expired | commands.Rejected):
                is_settled = False  # an earlier attempt may have taken effect
            else:
                self._record_result(operation, result, now)
                self._history.answered(number, result, now)
        finally:
            if not is_settled:
                self.counts.unknown += 1
                self._history.unknown(number, trio.current_time())
                if isinstance(operation, commands.Delete):
                    self._acknowledged.maybe_deleted(operation.key)

    def _record_result(
        self, operation: StoreOperation, result: commands.StoreResult, now: float
    ) -> None:
        self.counts.ok += 1
        self.last_ok_at = now
        if not isinstance(result, commands.Done) or result.entry is None:
            return
        key = result.entry.key
        self._revisions[key] = result.entry.revision
        if isinstance(operation, commands.Put):
            self._acknowledged.acknowledged(key, result.revision, operation.value)
        elif isinstance(operation, commands.Delete):
            self._acknowledged.acknowledged(key, result.revision, None)
            self._revisions[key] = 0

    async def _retry_until_result(self, attempt: _Attempts) -> commands.StoreResult | None:
        """Retry an operation until it has a result. None if no result came in time, or if a
        refusal settles the request."""
        with trio.move_on_after(attempt.timeout_s):
            while True:
                if (
                    attempt.sim.state is ProcessState.RUNNING
                    and _consistency(attempt.sim) is not None
                ):
                    result = await self._attempt(attempt)
                    if result is not None or attempt.is_refused:
                        return result
                await trio.sleep(RETRY_INTERVAL_S)
                if not attempt.stays:
                    attempt.sim = self._rng.choice(self._cluster.nodes)
        return None

    async def _attempt(self, attempt: _Attempts) -> commands.StoreResult | None:
        consistency = _consistency(attempt.sim)
        is_first = attempt.since is None
        if attempt.since is None:
            attempt.since = consistency.revision()
        else:
            self.counts.repeated += 1
        operation = attempt.operation
        command = commands.Command(
            session=attempt.session,
            request=attempt.request,
            since=attempt.since,
            wall=attempt.sim.host.clock.wall(),
            operation=operation,
        )
        deadline = attempt.sim.host.clock.now() + ATTEMPT_TIMEOUT_S
        attempt.is_in_flight = not commands.is_read(operation)
        try:
            with trio.move_on_after(ATTEMPT_TIMEOUT_S):
                submit = functools.partial(
                    consistency.submit, command, is_first=is_first, deadline=deadline
                )
                result: commands.StoreResult = await self._cluster.call(attempt.sim, submit)
                attempt.is_in_flight = False
                return result
        except Refused:
            # A refusal settles the request only if no earlier attempt is in doubt.
            attempt.is_in_flight = False
            attempt.is_refused = not (attempt.is_in_doubt or attempt.stays)
        except (OutcomeUnknown, ProcessGone):
            pass  # in doubt, like an attempt that took too long
        attempt.is_in_doubt = attempt.is_in_doubt or attempt.is_in_flight
        return None


class _Attempts(msgspec.Struct):
    """One operation with all its attempts."""

    session: str
    request: int
    operation: StoreOperation
    sim: SimNode
    timeout_s: float
    stays: bool = False
    """Stay with this node, and ask it again after a refusal."""

    since: int | None = None
    is_in_flight: bool = False
    is_in_doubt: bool = False
    is_refused: bool = False


def _consistency(sim: SimNode) -> Any:
    """The consistency port of the running node, or None."""
    parts = sim.node.parts if sim.node is not None else None
    return parts.components.consistency if parts is not None else None


# --- watchers -------------------------------------------------------------------------------------
# Clients that watch the store of a simulated cluster, each at one node after the other.
#
# A client changes its node from time to time, and when its daemon ends. At the next node, it
# resumes from the last revision that it has received. Some clients read slowly.

STAY_S: Final = 8.0
"""The mean time with one node."""

RECONNECT_INTERVAL_S: Final = 0.3
READ_S: Final = (0.0, 0.0, 3.0)
"""The longest time that a client takes to read a page; each client picks one of these."""

PREFIXES: Final = ("", "", "key 1")

ITEMS: Final[Decoder[KvWatchItem]] = Decoder(KvWatchItem)


class Watchers:
    """All watchers of one run."""

    def __init__(
        self, cluster: SimCluster, control: Control, rng: random.Random, *, count: int
    ) -> None:
        self._cluster = cluster
        self._control = control
        self._rng = rng
        self.all = [WatchedKeys(f"w{number}", rng.choice(PREFIXES)) for number in range(count)]

    async def run(self) -> None:
        """Watch all the keys until cancelled. Errors: Violated."""
        async with trio.open_nursery() as nursery:
            for watched in self.all:
                nursery.start_soon(self._watch, watched)

    async def _watch(self, watched: WatchedKeys) -> None:
        read_s = self._rng.choice(READ_S)
        while True:
            sim = self._rng.choice(self._cluster.nodes)
            with trio.move_on_after(self._rng.expovariate(1 / STAY_S)):
                with contextlib.suppress(ProcessGone, MusterError):
                    follow = functools.partial(self._follow, sim, watched, read_s)
                    await self._cluster.call(sim, follow)
            await trio.sleep(RECONNECT_INTERVAL_S)

    async def _follow(self, sim: SimNode, watched: WatchedKeys, read_s: float) -> None:
        def push(item: Result | msgspec.Raw) -> bool:
            """Take an item. False: this client reads too slowly to get the next one at once."""
            page = ITEMS.decode(encode(item))
            if page.forgotten:
                watched.forgotten(page.revision)
            else:
                watched.received(page)
            return not read_s

        params = KvWatchParams(prefix=watched.prefix, after=watched.after)
        async with aclosing(self._control.of(sim).watches.kv_watch(params, ME)) as items:
            async for item in items:
                if isinstance(item, Result):
                    push(item)
                else:
                    await item(push)
                await trio.sleep(self._rng.uniform(0.0, read_s))


# --- local readers --------------------------------------------------------------------------------

READ_INTERVAL_S: Final = 0.5
"""The mean time between two reads of one client."""


class LocalReaders:
    """Clients that read from the local replica of one node after the other. Others notify them of
    their writes."""

    def __init__(
        self, cluster: SimCluster, control: Control, rng: random.Random, load: Workload
    ) -> None:
        self._cluster = cluster
        self._control = control
        self._rng = rng
        self._keys = load.keys
        self.all = [LocalReads(f"r{number}") for number in range(load.readers)]

    async def run(self, acknowledged: AcknowledgedWrites) -> None:
        """Read until cancelled. Errors: Violated."""
        async with trio.open_nursery() as nursery:
            for reads in self.all:
                nursery.start_soon(self._read, reads, acknowledged)

    async def _read(self, reads: LocalReads, acknowledged: AcknowledgedWrites) -> None:
        while True:
            await trio.sleep(self._rng.expovariate(1 / READ_INTERVAL_S))
            if self._rng.random() < 0.5:
                reads.seen = max(reads.seen, acknowledged.revision)
            sim = self._rng.choice(self._cluster.nodes)
            key = f"key {self._rng.randrange(self._keys)}"
            params = KvGetParams(key=key, seen=reads.seen)
            try:
                get = functools.partial(self._control.of(sim).keys.kv_get, params, ME)
                result = await self._cluster.call(sim, get)
            except Refused as refused:
                if refused.reason == "not-found":
                    reads.received(key, refused.details["revision"], 0)
            except (MusterError, ProcessGone):
                pass
            else:
                assert result.entry is not None
                reads.received(key, result.revision, result.entry.revision)
