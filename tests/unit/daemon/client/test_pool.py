"""The shared connections of the asynchronous client, on asyncio and on trio."""

from __future__ import annotations

import asyncio
import collections
import contextlib
import gc
import os
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import anyio
import pytest

import muster
from muster.client import bursts, calls
from muster.client.errors import Unreachable
from muster.client.target import Target
from muster.control.requests import CLIENT_BYTES_MAX
from muster_protocol.agents.link import PING
from muster_protocol.control.connection import (
    Cancel,
    ClientHello,
    End,
    Reply,
    ServerSession,
    to_bytes,
)
from muster_protocol.control.programs import CallResult
from testkit.as_sent import received
from testkit.fake_daemon import SILENCE, FakeDaemon, a_kv_result, hello

on_both = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@pytest.fixture(autouse=True)
def lasting_connections(monkeypatch):
    """Their number must not depend on the speed of the machine."""
    monkeypatch.setattr(Target, "fresh_s", 600.0)


class Daemon:
    """A daemon in the test's own event loop. `answer` may wait, and return None to hang up."""

    def __init__(self, answer):
        self.answer = answer
        self.reads = []
        """The number of requests in each read."""
        self.open = {}
        """The requests that it works on."""
        self.streams = []
        self.accepted = 0

    @contextlib.asynccontextmanager
    async def client(self, path):
        listener = await anyio.create_unix_listener(path)
        async with listener, anyio.create_task_group() as tasks:
            tasks.start_soon(listener.serve, self._serve)
            with anyio.fail_after(60):
                async with muster.connect(str(path)) as client:
                    yield client
                await until(lambda: not self.streams)  # the client has closed them all
            tasks.cancel_scope.cancel()

    async def _serve(self, stream):
        session = ServerSession()
        scopes = {}
        writing = anyio.Lock()
        self.streams.append(stream)
        self.accepted += 1

        async def send(message):
            async with writing:
                with contextlib.suppress(anyio.BrokenResourceError):  # the reader meets the end
                    await stream.send(to_bytes(message))

        async def work(request):
            last = End(request.id)
            self.open[id(request)] = request
            try:
                with scopes[request.id]:
                    last = Reply(request.id, await self.answer(request))
            finally:
                del self.open[id(request)]
            if last == Reply(request.id, None):
                tasks.cancel_scope.cancel()
            session.answered(request.id)
            await send(last)

        async with stream, anyio.create_task_group() as tasks:
            with contextlib.suppress(anyio.EndOfStream, anyio.BrokenResourceError):
                while True:
                    messages = received(session, await stream.receive())  # it checks their number
                    self.reads.append(len(messages))
                    for message in messages:
                        if isinstance(message, ClientHello):
                            await send(hello(revision=self.accepted))
                        elif isinstance(message, Cancel):
                            scopes[message.id].cancel()
                        else:
                            scopes[message.id] = anyio.CancelScope()
                            tasks.start_soon(work, message)
                    assert session.open_bytes < CLIENT_BYTES_MAX or len(scopes) == 1
            tasks.cancel_scope.cancel()
        self.streams.remove(stream)


async def until(condition):
    while not condition():  # noqa: ASYNC110 (any condition, also of another thread)
        await anyio.sleep(0.001)


async def slow_keys_wait(request):
    if request.params["key"] == "slow":
        await anyio.sleep_forever()
    return a_kv_result()


def sockets():
    return len(os.listdir("/proc/self/fd"))


@on_both
def test_the_requests_of_one_turn_share_a_connection_and_a_write(backend, tmp_path):
    daemon = Daemon(slow_keys_wait)

    async def scenario():
        async with daemon.client(tmp_path / "s") as client:
            await client.kv.get("k")
            daemon.reads.clear()
            async with anyio.create_task_group() as tasks:
                for _ in range(50):
                    tasks.start_soon(client.kv.get, "k")
                    tasks.start_soon(client.kv.put, "k", b"")

    anyio.run(scenario, backend=backend)
    assert daemon.accepted == 2, "one is the greeting of `connect`"
    assert daemon.reads in ([100], [1, 99])


@on_both
@pytest.mark.parametrize(("waiting", "size"), [(300, 0), (5, 100_000), (2, 500_000)])
def test_waiting_requests_block_no_other_and_their_end_is_heard(backend, waiting, size, tmp_path):
    daemon = Daemon(slow_keys_wait)

    async def scenario():
        async with daemon.client(tmp_path / "s") as client, anyio.create_task_group() as stays:
            stays.start_soon(client.kv.get, "slow")
            await until(lambda: daemon.open)
            async with anyio.create_task_group() as leave:
                for _ in range(waiting):
                    leave.start_soon(client.kv.put, "slow", bytes(size))
                await until(lambda: len(daemon.open) == waiting + 1)
                await client.kv.put("quick", b"")
                leave.cancel_scope.cancel()
            await until(lambda: len(daemon.open) == 1)
            stays.cancel_scope.cancel()

    anyio.run(scenario, backend=backend)


def test_a_retry_names_a_revision_from_a_fresh_connection(tmp_path, monkeypatch):
    monkeypatch.setattr(Target, "fresh_s", 0.01)
    since = []

    async def lose_the_second(request):
        since.append(request.params.get("since"))
        return None if len(since) == 2 else a_kv_result()

    async def scenario():
        async with Daemon(lose_the_second).client(tmp_path / "s") as client:
            await client.kv.put("k", b"")
            await anyio.sleep(0.02)  # longer than `fresh_s`
            await client.kv.put("k", b"")

    anyio.run(scenario)
    assert since == [None, None, 3], "the hello of the third connection has revision 3"


@on_both
def test_a_change_for_a_daemon_that_has_ended_unnoticed_is_not_in_doubt(backend, tmp_path):
    async def scenario():
        async with contextlib.AsyncExitStack() as stack:
            with FakeDaemon(tmp_path / "s") as daemon:
                daemon.answers("kv.put", a_kv_result())
                client = await stack.enter_async_context(
                    muster.connect(str(daemon.path), timeout_s=10.0)
                )
                await client.kv.put("k", b"")
            # A busy machine has no time to connect again. Neither error leaves a doubt.
            with pytest.raises((Unreachable, muster.TimedOut)):
                await client._change("kv.put", key="k", value=b"", timeout_s=0.1)

    anyio.run(scenario, backend=backend)


def test_a_command_does_not_share_a_connection(daemon):
    daemon.answers("kv.get", a_kv_result())
    daemon.answers("forget", {"message": "done"})

    async def scenario():
        async with muster.connect(str(daemon.path)) as client:
            await client.kv.get("k")
            await client.admin.forget("web2")
            await client.kv.get("k")

    anyio.run(scenario)
    assert daemon.connections == 3


def test_a_client_works_after_its_block_and_in_other_loops_and_keeps_no_socket(daemon):
    daemon.answers("kv.get", a_kv_result())

    async def scenario():
        async with muster.connect(str(daemon.path)) as client:
            await client.kv.get("k")
            with ThreadPoolExecutor() as threads:
                threads.submit(anyio.run, client.kv.get, "k", backend="trio").result()
        await client.kv.get("k")
        return client

    gc.collect()  # the sockets of earlier tests must not close meanwhile
    before = sockets()
    client = asyncio.run(scenario())
    asyncio.run(client.kv.get("k"))
    assert len(daemon.requests) == 4
    assert sockets() - before == daemon.connections, "only the daemon's ends are left"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")  # the fake daemon has threads
def test_a_forked_child_has_its_own_connection_and_sessions(daemon):
    daemon.answers("programs.call", CallResult(value=1))

    async def scenario():
        async with muster.connect(str(daemon.path)) as client:
            await client.agent("a").call("add")
            if (child := os.fork()) == 0:
                try:
                    thread = threading.Thread(
                        target=anyio.run, args=(client.agent("a").call, "add")
                    )
                    thread.start()
                    thread.join()
                finally:
                    os._exit(0)
            await asyncio.to_thread(os.waitpid, child, 0)
            await client.agent("a").call("add")

    asyncio.run(scenario())
    first, of_child, last = (params.session for params in daemon.params("programs.call"))
    assert first == last != of_child
    assert daemon.connections == 3


def test_an_agent_meets_only_as_many_sessions_as_it_gets_calls_at_a_time(daemon):
    daemon.answers("programs.call", lambda it: CallResult() if it.params["params"] else SILENCE)

    async def scenario():
        async with muster.connect(str(daemon.path)) as client:
            left = asyncio.create_task(client.agent("a", "0").call("add"))
            await until(lambda: daemon.requests)
            left.cancel()
            await asyncio.wait([left])
            for keys in ("0123", "3210", "00"):
                await asyncio.gather(*(client.agent("a", key).call("add", n=1) for key in keys))

    asyncio.run(scenario())
    made = daemon.params("programs.call")
    sessions = collections.defaultdict(set)
    for params in made:
        sessions[params.name].add(params.session)
    assert [len(sessions[f"a/{key}"]) for key in "0123"] == [2, 1, 1, 1]
    assert len(set().union(*sessions.values())) == 5, "two names never share one"
    assert [params.request for params in made] == list(range(1, 12))


@on_both
@pytest.mark.parametrize("seed", range(3))
def test_each_call_is_done_once_despite_deferrals_cancellations_and_lost_connections(
    backend, seed, tmp_path, monkeypatch
):
    monkeypatch.setattr(bursts, "PROBE_S", 0.001)
    monkeypatch.setattr(bursts, "STALL_S", 0.02)
    monkeypatch.setattr(calls, "RETRY_MIN_S", 0.001)
    monkeypatch.setattr(calls, "RETRY_MAX_S", 0.004)
    rng = random.Random(seed)
    slots = rng.choice((5, 40, 1000))
    running = collections.Counter()
    ledger = collections.Counter()
    newest = {}
    answered = set()

    async def pause():
        for _ in range(rng.randrange(4)):
            await anyio.lowlevel.checkpoint()

    async def agent(request):
        """It keeps the newest request of each session, as a real one does."""
        call = request.params
        if call["action"] == PING:
            return CallResult()
        name = call["name"]
        number = call["params"]["number"]
        await pause()
        if newest.get(call["session"], 0) > call["request"]:
            return CallResult(refusal="unknown-outcome")
        if newest.get(call["session"]) != call["request"]:
            if running[name] >= slots and "since" not in call:
                return CallResult(refusal="busy", deferred=len(ledger))
            newest[call["session"]] = call["request"]
            ledger[number] += 1
        running[name] += 1
        try:
            await pause()
        finally:
            running[name] -= 1
        return None if rng.random() < 0.005 else CallResult(value=number)

    async def caller(client, number, scope):
        with scope:
            data = bytes(30_000 if rng.random() < 0.02 else 0)
            handle = client.agent("cart", rng.choice("aaaaaab"))
            assert await handle.call("add", number=number, data=data) == number
            answered.add(number)
            if rng.random() < 0.3:
                rng.choice(scopes).cancel()

    async def scenario():
        async with Daemon(agent).client(tmp_path / "s") as client:
            scopes.extend(anyio.CancelScope() for _ in range(350))
            async with anyio.create_task_group() as tasks:
                for number, scope in enumerate(scopes):
                    tasks.start_soon(caller, client, number, scope)
            assert not client._loop_state().bursts._windows
            assert not client._lanes._taken

    scopes = []
    anyio.run(scenario, backend=backend)
    assert set(ledger.values()) == {1}
    assert answered <= set(ledger)
    assert len(answered) < len(scopes), "some were cancelled"
    assert all(number in answered or scope.cancel_called for number, scope in enumerate(scopes))
