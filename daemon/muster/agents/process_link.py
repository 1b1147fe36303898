"""The daemon's end of the connection to one process of agents.

The process gets code, states, signals and calls. The daemon gives it nothing else, because it runs
the users' code. `process_rights` says whose states and calls these are.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import trio

from muster.agents.saving import RETRY_INTERVAL_S
from muster.agents.stored.expiry import ShardExpiry
from muster.base.notices import RateLimitedNotices
from muster.runtime._frame_batcher import FrameBatcher
from muster.runtime.bus import Attachment
from muster.runtime.lines import Line
from muster_protocol.agents import chunks, link, streams
from muster_protocol.agents.call_failures import REASONS
from muster_protocol.agents.expiry import IDLE
from muster_protocol.agents.journal import RECEIPTS
from muster_protocol.agents.long_polls import is_long_poll
from muster_protocol.agents.process_rights import ProcessRights
from muster_protocol.agents.recent_calls import RecentCalls
from muster_protocol.agents.state import (
    APARTS,
    SAVED_STATES,
    Apart,
    as_entries,
    as_opened,
    due_times,
    needs_bulk,
)
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.shared import SHARED_METHODS
from muster_protocol.effects import Emit, Notify
from muster_protocol.errors import MusterError, OutcomeUnknown, Refused, RemoteError, UsageError
from muster_protocol.programs.agent_names import instance_of, key_in, key_of, shard_of
from muster_protocol.programs.records import BEFORE, CODE, STATES, entries_of
from muster_protocol.signals import signal as signals
from muster_protocol.signals.words import words_of
from muster_protocol.store.commands import (
    Delete,
    Done,
    Get,
    KeyValue,
    List,
    ListPlans,
    Operation,
    Put,
    StoreResult,
)
from muster_protocol.store.pages import NotLoaded
from muster_protocol.store.registry import Registry
from muster_protocol.store.tables import end_of
from muster_protocol.types import Scope, Severity

if TYPE_CHECKING:
    from muster.agents.ports import CallAgent, CallerContext
    from muster.agents.saving import OnSaved, StateWriter
    from muster.agents.store_client import StoreClient
    from muster.base.world import Clock

MALFORMED: Final = "its message is malformed"

VERSION_POLL_INTERVAL_S: Final = 1.0
"""How often the daemon checks whether an upgrade has raised the limits of running agents."""

LOCAL_LOAD_TIMEOUT_S: Final = 1.0

READS_MAX: Final = 64
"""The requests to the store for one process at a time. Each reply may have half a megabyte."""

LARGE_LOADS_MAX: Final = 8
"""The agents of one process that get more than their first reply at a time. After a failover, a
thousand may wake together, and none can sleep again before it is loaded."""

DUE_KEYS_MAX: Final = 2_000
"""A `ShardOpened` with so many keys takes no further listing, so that it fits a frame."""

AskShared = Callable[[link.AgentCall, ProcessRights], Awaitable[Any]]
"""Answers a call that is a request about shared data (`link.SHARED`)."""


async def no_shared_data(call: link.AgentCall, _process: ProcessRights) -> Any:
    """For tests, and for a node that serves no users."""
    raise Refused("unsupported", f"nothing here answers {call.action}")


class ProcessServices(NamedTuple):
    """What the connections to all processes of a host share."""

    store: StoreClient
    writer: StateWriter
    call: CallAgent
    here: dict[str, Line]
    """Each process adds its agents and shards here."""
    recent: dict[str, RecentCalls]


class _MeasuredLine(Line):
    """Measures the calls to the agents of one process, from their arrival on this host until the
    reply. A call that was deferred counts once, from its first attempt on. A long poll, such as a
    consumer's wait for a job, counts only if it fails, and without its time."""

    def __init__(self, sender: FrameBatcher, clock: Clock, recent: dict[str, RecentCalls]) -> None:
        super().__init__(sender)
        self._clock = clock
        self._recent = recent
        self.is_outdated = False
        """The process has outlived an upgrade, and knows neither request ids nor journals."""

    def begin(
        self, call: link.AgentCall, done: Callable[[link.Ending], object], *, deadline: float = inf
    ) -> int:
        if call.request_id and self.is_outdated and not call.id_is_optional:
            program, _ = instance_of(call.agent)
            reason = f"{program} runs in a process of an earlier release, which has no request ids"
            refused = Refused("unsupported", f"{reason}: muster restart {program}")
            done(link.CallReply(0, encode(link.failure(refused))))
            return 0
        begun_at = self._clock.now() - (call.waited_s or 0.0)

        def ended(ending: link.Ending) -> None:
            if _is_measured(call, ending):
                self._observe(call, begun_at, has_failed=link.has_failed(ending))
            done(ending)

        return super().begin(call, ended, deadline=deadline)

    def _observe(self, call: link.AgentCall, begun_at: float, *, has_failed: bool) -> None:
        is_wait = is_long_poll(call)
        if is_wait and not has_failed:
            return
        program, _ = instance_of(call.agent)
        now = self._clock.now()
        calls = self._recent.get(program)
        if calls is None:
            calls = RecentCalls()
            self._recent[program] = calls
        calls.observe(0.0 if is_wait else now - begun_at, has_failed=has_failed, now=now)


class AgentProcessLink:
    """The connection to one process, and the agents in it."""

    def __init__(
        self,
        node: CallerContext,
        services: ProcessServices,
        sender: FrameBatcher,
        nursery: trio.Nursery,
    ) -> None:
        self._node = node
        self._store = services.store
        self._writer = services.writer
        self._call = services.call
        self._recent_calls = services.recent
        self.rights = ProcessRights()
        """Replaced with each scope that the worker sends."""
        self._blob_token = ""
        self._sender = sender
        self._nursery = nursery
        self._clock = self._node.clock
        self._bus = self._node.bus
        self._agents = services.here
        self._notices = RateLimitedNotices(self._clock, lambda notice: node.log("calling", notice))
        self._save_revisions: dict[int, int] = {}
        """The newest revision at which an agent of a shard can have saved its state, by the epoch
        of the shard, as far as that is known."""
        self._reads = trio.Semaphore(READS_MAX)
        self._large_loads = trio.Semaphore(LARGE_LOADS_MAX)
        self._line = _MeasuredLine(sender, self._clock, services.recent)
        self._attached: dict[int, Attachment] = {}
        """The signals of each agent, by epoch."""
        self._expiries: dict[int, trio.CancelScope] = {}
        """The tasks that expire the agents of shards, by epoch."""
        self._outgoing_calls: dict[tuple[str, int], trio.CancelScope] = {}
        """The calls that agents of this process make, by session and request."""
        start = nursery.start_soon
        self._receivers: Mapping[type, Callable[[Any], object]] = {
            link.CallReply: self._line.answered,
            link.NotHere: self._line.answered,
            link.CallLost: self._line.answered,
            link.OpenAgent: self._open,
            link.OpenShard: self._open_shard,
            link.CloseAgent: self._close,
            link.PublishSignal: self._publish,
            link.Fetch: lambda message: start(self._fetch, message),
            link.AgentCall: lambda message: start(self._call_agent, message),
            link.CancelCall: self._cancel_call,
            link.Begin: self._begin,
        }

    def without_foreign(self, messages: Sequence[link.Message]) -> list[link.Message]:
        """Drop and log the messages that are about other programs. Errors: RemoteError."""
        reasons = [self.rights.why_foreign(message) for message in messages]
        for reason in filter(None, reasons):
            self.log_refusal("it names another program", reason)
        return [message for message, reason in zip(messages, reasons, strict=True) if not reason]

    def log_refusal(self, kind: str, reason: object) -> None:
        """Log a message that is refused without a reply, once a minute for each `kind`."""
        fields = {"program": self.rights.program, "reason": f"{kind}: {reason}"}
        self._notices.report(kind, Notify("agents.refused", Severity.WARNING, fields))

    def receive(self, messages: Sequence[link.Message]) -> None:
        """Take messages that have come together, none of them foreign. Errors: RemoteError."""
        self._save([message for message in messages if isinstance(message, link.SaveState)])
        for message in messages:
            if (receive := self._receivers.get(type(message))) is not None:
                receive(message)

    def _save(self, writes: list[link.SaveState]) -> None:
        # These states are saved together, which costs the store one commit.
        states = [write for write in writes if not (write.is_apart or self._refuse_entries(write))]
        if states:
            self._writer.write(states, functools.partial(self._guarded, self._saved), self)
        for write in writes:
            # Such a state comes from an agent that ran on in a partition while another host
            # replaced it.
            if write.is_apart:
                on_saved = functools.partial(self._saved_apart, APARTS.decode(write.value))
                self._writer.write([write], functools.partial(self._guarded, on_saved), self)

    def _guarded(self, on_saved: OnSaved, write: link.SaveState, saved: link.StateSaved) -> None:
        """The store calls this while it applies an entry. Malformed parts of a save must not end
        that component."""
        try:
            on_saved(write, saved)
        except (MusterError, ValueError, OverflowError) as error:
            self.log_refusal(MALFORMED, error)

    def _refuse_entries(self, write: link.SaveState) -> bool:
        """Refuse entries until every member knows them."""
        if not (write.entries or write.ranges):
            return False
        needed = features.BULK_SAVES if needs_bulk(write) else features.ENTRIES
        if self._store.has_version(needed):
            return False
        reason = needed.refusal(self._node.cluster_version(), "saving entries")
        self._sender.add(link.StateSaved(write.agent, write.epoch, write.expected, 0, reason))
        return True

    def _saved(self, write: link.SaveState, saved: link.StateSaved) -> None:
        if not saved.revision:  # somebody else may have changed the state
            self._save_revisions.pop(saved.epoch, None)
        elif saved.epoch in self._save_revisions:
            self._save_revisions[saved.epoch] = max(
                self._save_revisions[saved.epoch], saved.revision
            )
        if saved.revision and write.answers:
            for reply in write.answers:
                self._line.answered(reply)
            numbers = tuple(reply.number for reply in write.answers)
            saved = msgspec.structs.replace(saved, answered=numbers)
        self._sender.add(saved)

    def end(self) -> None:
        """The connection has ended."""
        for attachment in self._attached.values():
            attachment.close()
        for scope in self._expiries.values():
            scope.cancel()
        for name in [name for name, line in self._agents.items() if line is self._line]:
            del self._agents[name]
        self._node.process_tokens.pop(self._blob_token, None)
        self._line.end()

    # --- agents -------------------------------------------------------------------------------

    def _open(self, message: link.OpenAgent) -> None:
        # Without an epoch, the process only checks whether it could run this agent. The calls to an
        # agent with a key go to its shard.
        if message.epoch and not key_of(message.agent):
            self._agents[message.agent] = self._line
            self._attach(message)
        store = self._node.store()
        replica = store.applied if store is not None else None
        newest = self._save_revisions.get(message.epoch, 0)  # later saves are of other agents
        try:
            if replica is not None and self._send_from(message, newest, replica):
                return
        except NotLoaded:
            self._nursery.start_soon(self._send_from_disk, message, newest)
        else:
            self._nursery.start_soon(self._send_state, message)

    def _send_from(self, message: link.OpenAgent, newest: int, replica: Registry) -> bool:
        """Send a small agent from this node's replica, if that has the revision `newest`.
        Errors: NotLoaded."""
        if message.epoch not in self._save_revisions or self._sender.is_full:
            return False
        prefix = entries_of(message.agent)
        if names := replica.paged.lacks((STATES + message.agent, prefix, end_of(prefix))):
            raise NotLoaded(names)  # so that one query loads all of them
        if replica.revision < newest:
            return False
        entries = replica.read(List(prefix))
        result = replica.read(Get(STATES + message.agent))
        assert isinstance(entries, Done), "a listing always succeeds"
        if entries.more:
            return False
        if message.with_entries and entries.entries:
            self._send_page(message, entries, is_first=True)
        self._send_opened(message, getattr(result, "entry", None))
        return True

    async def _send_from_disk(self, message: link.OpenAgent, newest: int) -> None:
        """If this node's disk is slow or damaged, the leader sends the agent."""
        send = functools.partial(self._send_from, message, newest)
        with self._clock.move_on_after(LOCAL_LOAD_TIMEOUT_S), contextlib.suppress(Refused):
            if await self._store.current().read_applied(send, revision=newest):
                return
        await self._send_state(message)

    def _open_shard(self, message: link.OpenShard) -> None:
        self._agents[message.agent] = self._line
        self._attach(message)
        if message.lists:
            self._nursery.start_soon(self._send_due_times, message)
        if message.expire_after_s and message.epoch not in self._expiries:
            scope = self._expiries[message.epoch] = trio.CancelScope()
            self._nursery.start_soon(self._expire_agents, message, scope)

    async def _expire_agents(self, shard: link.OpenShard, scope: trio.CancelScope) -> None:
        with scope:
            await ShardExpiry(self._node, self._store, shard, self._sender.add).run(self._notices)

    def _attach(self, opened: link.OpenAgent | link.OpenShard) -> None:
        if opened.patterns and opened.epoch not in self._attached:
            name = f"agent {opened.agent}"
            deliver = functools.partial(self._deliver, opened)
            self._attached[opened.epoch] = self._bus.attach(
                opened.patterns, name=name, sink=deliver
            )

    def _publish(self, message: link.PublishSignal) -> None:
        signal = signals.decode(message.signal)
        if not self.rights.may_publish(signal):
            self.log_refusal("its signal is dropped", self.rights.refusal(signal.type))
        elif not link.is_reserved_signal(signal.type):  # a process may send anything
            agent = signal.source.partition("/")[2]  # the process does not know its node
            source = f"{self._node.me}/{agent}"
            self._bus.publish(msgspec.structs.replace(signal, source=source))

    def _deliver(self, opened: link.OpenAgent | link.OpenShard, signal: signals.Signal) -> bool:
        """Pass a signal on. A shard gets those that name one of its agents."""
        if not self.rights.may_receive(signal.type):
            return True
        if isinstance(opened, link.OpenShard):
            program, slot = instance_of(opened.agent)
            word = words_of(signal).get("key")
            if word not in (None, key_in(signal.data)):  # as `4.50`, which was read as a number
                signal = msgspec.structs.replace(signal, data=signal.data | {"key": word})
            key = key_in(signal.data)
            if not key and slot == "0":  # one shard reports it for all
                fields = {"program": program, "signal": signal.type}
                notice = Notify("signals.without.key", Severity.WARNING, fields)
                self._notices.report(program, notice)
            if not key or shard_of(key) != slot:
                return True
        if self._sender.is_full:
            return False
        self._sender.add(link.SignalForAgent(opened.agent, opened.epoch, signals.encode(signal)))
        return True

    def _close(self, message: link.CloseAgent) -> None:
        self._save_revisions.pop(message.epoch, None)
        if (scope := self._expiries.pop(message.epoch, None)) is not None:
            scope.cancel()
        attachment = self._attached.pop(message.epoch, None)
        if attachment is not None:
            attachment.close()
        if self._agents.get(message.agent) is self._line:
            del self._agents[message.agent]
            program, _ = instance_of(message.agent)
            if all(instance_of(name)[0] != program for name in self._agents):
                self._recent_calls.pop(program, None)  # after a failure, it goes on counting

    async def _send_state(self, message: link.OpenAgent) -> None:
        """Send an agent's saved state, after its entries. If another version of its code has saved
        it, keep a copy for `muster rollback`, before the new version converts it."""
        since = await self._send_entries(message) if message.with_entries else inf
        entry = await self._read(STATES + message.agent)
        if entry is not None and entry.revision > since:
            # Each save of an entry also writes the state. So a late one may have come in between.
            await self._send_state(message)
            return
        if entry is not None:
            saved_by = SAVED_STATES.decode(entry.value).code if message.code else ""
            if saved_by != message.code:
                await self._submit_with_retry(Put(BEFORE + message.agent, entry.value))
        if key_of(message.agent) and message.epoch and (store := self._node.store()) is not None:
            # No earlier holder of the shard can save after this read, which was linearizable.
            self._save_revisions[message.epoch] = store.revision()
        self._send_opened(message, entry)

    def _send_opened(self, message: link.OpenAgent, entry: KeyValue | None) -> None:
        opened = as_opened(message, entry)
        if not self._store.has_version(features.FINE_STEPS):
            opened = msgspec.structs.replace(opened, has_fine_steps=False)
        stores_traces = self._store.has_version(features.STORED_TRACES)
        self._sender.add(msgspec.structs.replace(opened, stores_traces=stores_traces))

    async def _send_entries(self, message: link.OpenAgent) -> int:
        """Send an agent's entries. Returns the revision of the store at which this began."""
        revision, after = await self._send_some_entries(message, "")
        if after:
            async with self._large_loads:
                while after:
                    _, after = await self._send_some_entries(message, after)
        return revision

    async def _send_some_entries(self, message: link.OpenAgent, after: str) -> tuple[int, str]:
        """Returns the revision of the store, and the last key if more follow."""
        page = await self._submit_with_retry(List(entries_of(message.agent), after))
        assert isinstance(page, Done), "a listing always succeeds"
        self._send_page(message, page, is_first=not after)
        return page.revision, page.entries[-1].key if page.more else ""

    def _send_page(self, message: link.OpenAgent, page: Done, *, is_first: bool) -> None:
        opened = as_entries(message, page, is_first=is_first)
        if self._line.is_outdated:  # it would show the receipts of steps' calls to its agents
            for key in [key for key in opened.entries if key.startswith(RECEIPTS)]:
                del opened.entries[key]
        self._sender.add(opened)

    async def _send_due_times(self, shard: link.OpenShard) -> None:
        """Send when the sleeping agents of a shard must wake."""
        prefix = f"{STATES}{shard.agent}/"
        due = dict[str, float]()
        after = ""
        more = True
        listing = ListPlans if self._store.has_version(features.PAGES) else List
        while more:
            page = await self._submit_with_retry(listing(prefix, after))
            assert isinstance(page, Done), "a listing always succeeds"
            due |= due_times(page.entries, wall=self._clock.wall())
            more = page.more
            after = page.entries[-1].key if page.entries else ""
            if not more or len(due) >= DUE_KEYS_MAX:
                self._sender.add(link.ShardOpened(shard.agent, shard.epoch, due, more))
                due = {}
        # This version does not record reads, so a later one must not trust the earlier marks.
        if not shard.expire_after_s and await self._read(IDLE + shard.agent):
            await self._submit_with_retry(Delete(IDLE + shard.agent))

    def _saved_apart(self, apart: Apart, write: link.SaveState, written: link.StateSaved) -> None:
        """The store has the state of an agent that ran on in a partition. Publish a signal, once
        the new holder has merged that state or refused to."""
        self._sender.add(written)
        if not written.revision or not (apart.is_merged or apart.why_not):
            return  # it was not saved, or the new holder is still asked
        data = {
            "name": write.agent,
            "node": apart.node,
            "since": apart.since_wall,
            "seconds": round(apart.until_wall - apart.since_wall),
            "is_merged": apart.is_merged,
            "why": apart.why_not,
        }
        digest = hashlib.blake2b(write.value, digest_size=10).digest()
        signal = signals.build(
            Emit("cluster.agent.rejoined", data, subject=write.agent, scope=Scope.CLUSTER),
            id=signals.make_id(apart.until_wall, digest),
            source=f"{apart.node}/{write.agent}",
            time=self._clock.wall(),
        )
        self._bus.publish(signal)

    async def _fetch(self, message: link.Fetch) -> None:
        entry = await self._read(CODE + message.digest)
        content = entry.value if entry is not None else None
        self._sender.add(link.Fetched(message.digest, content))

    async def _read(self, key: str) -> KeyValue | None:
        """An entry of the store. With a slash at its end, `key` means any one that begins so."""
        if key.endswith("/"):
            page = await self._submit_with_retry(List(key, limit=1))
            return page.entries[0] if isinstance(page, Done) and page.entries else None
        result = await self._submit_with_retry(Get(key))
        return result.entry if isinstance(result, Done) else None

    async def _submit_with_retry(self, operation: Operation) -> StoreResult:
        """Retry a request to the store until it succeeds: there may be no quorum now."""
        while True:
            try:
                async with self._reads:
                    while self._sender.is_full:
                        await self._clock.sleep(RETRY_INTERVAL_S)  # until the process has read
                    return await self._store.submit(operation)
            except MusterError:
                await self._clock.sleep(RETRY_INTERVAL_S)

    def _begin(self, message: link.Begin) -> None:
        self._line.supports_cancel = message.supports_cancel
        self._line.is_outdated = not message.saves_turns
        if message.supports_cancel:
            self._blob_token = self._blob_token or self._node.entropy.token_bytes(32).hex()
            self._node.process_tokens[self._blob_token] = lambda: self.rights
            in_bulk = self._store.has_version(features.BULK_SAVES)
            large_jobs = self._store.has_version(features.LARGE_JOBS)
            socket = self._node.blob_socket()
            turns = self._store.has_version(features.DURABLE_TURNS)
            self._sender.add(link.Begin(True, socket, self._blob_token, in_bulk, large_jobs, turns))
            if not turns:
                awaited = features.LARGE_JOBS if in_bulk else features.BULK_SAVES
                awaited = features.DURABLE_TURNS if large_jobs else awaited
                self._nursery.start_soon(self._begin_after_upgrade, message, awaited)

    async def _begin_after_upgrade(self, message: link.Begin, awaited: features.Feature) -> None:
        while not self._store.has_version(awaited):
            await self._clock.sleep(VERSION_POLL_INTERVAL_S)
        self._begin(message)

    def _cancel_call(self, message: link.CancelCall) -> None:
        """An agent has cancelled its call of another one."""
        scope = self._outgoing_calls.get((message.session, message.request))
        if scope is not None:
            scope.cancel()

    async def _call_agent(self, call: link.AgentCall) -> None:
        """Call another agent for an agent of this process."""
        if not self._store.has_version(features.BLOBS):
            call = msgspec.structs.replace(call, takes_blobs=False)
        key = call.session, call.request
        # The agent may just have cancelled an earlier attempt.
        while (former := self._outgoing_calls.get(key)) is not None:
            former.cancel()
            await self._clock.sleep(0)
        scope = trio.CancelScope()
        self._outgoing_calls[key] = scope
        try:
            with scope:
                deadline = self._clock.now() + (call.within_s or link.CALL_S)
                if call.agent == link.SHARED and call.action in SHARED_METHODS:
                    outcome = link.CallOutcome(await self._node.ask_shared(call, self.rights))
                else:
                    self.rights.check_call(call)
                    outcome = await self._call(call, deadline=deadline)
        except (Refused, UsageError, OutcomeUnknown, RemoteError) as error:
            is_of_step = call.step is not None and call.agent != link.SHARED
            outcome = link.failure(_for_step(error) if is_of_step else error)
        finally:
            del self._outgoing_calls[key]
        if not scope.cancelled_caught:
            outcome = link.for_caller(outcome, call, self.rights.rights)
            self._sender.add(link.CallReply(call.number, encode(outcome)))


def _for_step(error: Exception) -> Exception:
    """A step saves a refusal as its final result. The daemon's own is none: an operator can deploy
    the missing agent, or grant the missing right."""
    is_final = isinstance(error, Refused) and error.reason not in REASONS
    return Refused("failed", str(error)) if is_final else error


def _is_measured(call: link.AgentCall, ending: link.Ending) -> bool:
    """A stream counts with the time to its first item, and once more if it fails later."""
    if isinstance(ending, link.NotHere) or call.action in chunks.ACTIONS:
        return False
    if call.session.startswith(link.UNMEASURED):
        return False
    if not link.has_failed(ending):
        return call.action != streams.PULL
    if isinstance(ending, link.CallLost):
        return True
    outcome = link.OUTCOMES.decode(ending.outcome)
    return outcome.progress is None and outcome.value != streams.YIELDS  # `muster call` asks
