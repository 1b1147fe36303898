"""`kv.watch`: clients that share a watch, come late, or read slowly."""

from __future__ import annotations

import random
from collections.abc import AsyncGenerator
from contextlib import aclosing
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import trio
import trio.testing

from muster.base.world import TrioClock
from muster.control.requests import Caller
from muster.store.feed import Feed
from muster.store.handlers.keys import WatchHandlers
from muster.store.handlers.stored_records import StoredRecords
from muster.store.watching import Watching
from muster_protocol.control.store import KvWatchItem, KvWatchParams
from muster_protocol.errors import Refused
from muster_protocol.store.history import History, Page, WatchKeys
from testkit.fake_node import FakeNode

ME = Caller(1, 0, 0)


class Daemon:
    """A store's history, and the method on top of it."""

    def __init__(self, nursery: trio.Nursery) -> None:
        self.history = History(0)
        self.feed = Feed(lambda: self.history, TrioClock(), lambda: None)
        self.watches = 0
        self.consistency = SimpleNamespace(watch=self.watch, revision=lambda: self.history.revision)
        node = FakeNode(store=lambda: self.consistency)
        self.methods = WatchHandlers(node, nursery)

    async def watch(self, watch: WatchKeys) -> AsyncGenerator[Page]:
        self.watches += 1
        after = watch.after
        try:
            while True:
                page = await self.feed.next_page(after, watch.prefix)
                yield page
                after = page.revision
        finally:
            self.watches -= 1

    def commit(self, *keys: str) -> None:
        revision = self.history.revision + 1
        for key in keys:
            self.history.add(revision, key, None)
        self.feed.wake_watchers()


class Client:
    """Reads a part of what it gets, and the rest later."""

    def __init__(self, after: int, *, patience: float = 1.0) -> None:
        """`patience`: how often it takes an item at once."""
        self.after = after
        self.heard: list[int] = []
        self.error = ""
        self._patience = patience
        self._random = random.Random(after)

    def push(self, encoded: msgspec.Raw) -> bool:
        self.take(msgspec.msgpack.decode(encoded, type=KvWatchItem))
        return self._random.random() < self._patience

    def take(self, item: KvWatchItem) -> None:
        self.heard += [change.revision for change in item.changes]
        self.error = "forgotten" if item.forgotten else ""

    async def run(self, daemon: Daemon) -> None:
        params = KvWatchParams(prefix="a", after=self.after)
        try:
            async with aclosing(daemon.methods.kv_watch(params, ME)) as items:
                async for item in items:
                    if isinstance(item, KvWatchItem):
                        self.take(item)
                    else:
                        await item(self.push)
                        await trio.lowlevel.checkpoint()  # it reads the rest
        except Refused as refused:
            self.error = refused.reason


async def test_each_client_hears_each_change_once() -> None:
    rng = random.Random(1)
    async with trio.open_nursery() as nursery:
        daemon, clients = Daemon(nursery), list[Client]()
        for _ in range(400):
            daemon.commit(*rng.choice([("a",), ("b",), ("a1", "b", "a2"), ("b", "c")]))
            if rng.random() < 0.1:
                after = rng.randint(0, daemon.history.revision)
                clients.append(Client(after, patience=rng.choice([1.0, 0.5])))
                nursery.start_soon(clients[-1].run, daemon)
            if rng.random() < 0.5:
                await trio.lowlevel.checkpoint()
        await trio.testing.wait_all_tasks_blocked()
        changes = [change.revision for change in daemon.history.page(0, "a").changes]
        assert len(clients) > 20
        for client in clients:
            assert client.heard == [each for each in changes if each > client.after]
        nursery.cancel_scope.cancel()


async def test_clients_of_the_same_keys_need_one_watch() -> None:
    async with trio.open_nursery() as nursery:
        daemon = Daemon(nursery)
        async with trio.open_nursery() as watching:
            for _ in range(10):
                watching.start_soon(Client(0).run, daemon)
            await trio.testing.wait_all_tasks_blocked()
            assert daemon.watches == 1
            watching.cancel_scope.cancel()
        await trio.testing.wait_all_tasks_blocked()
        assert daemon.watches == 0


@pytest.mark.parametrize("why", ["forgotten", "not-quorate"])
async def test_all_clients_hear_why_a_watch_ends_and_can_begin_another(why: str) -> None:
    async with trio.open_nursery() as nursery:
        daemon, clients = Daemon(nursery), [Client(0), Client(0)]
        for client in clients:
            nursery.start_soon(client.run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        if why == "forgotten":
            daemon.history = History(20)
            daemon.feed.wake_watchers()
        else:
            daemon.feed.close()
            daemon.feed = Feed(lambda: daemon.history, TrioClock(), lambda: None)
        await trio.testing.wait_all_tasks_blocked()
        assert [client.error for client in clients] == [why, why]
        again = Client(daemon.history.revision)
        nursery.start_soon(again.run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        daemon.commit("a")
        await trio.testing.wait_all_tasks_blocked()
        assert again.heard == [daemon.history.revision]
        nursery.cancel_scope.cancel()


async def test_a_client_who_knows_more_than_others_need_not_begin_again() -> None:
    async with trio.open_nursery() as nursery:
        daemon, clients = Daemon(nursery), [*(Client(0) for _ in range(20)), Client(20)]
        daemon.history = History(20)
        daemon.feed.wake_watchers()
        for client in clients:
            nursery.start_soon(client.run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        daemon.commit("a")
        await trio.testing.wait_all_tasks_blocked()
        assert [client.error for client in clients] == [*(20 * ["forgotten"]), ""]
        assert clients[-1].heard == [21]
        nursery.cancel_scope.cancel()


async def test_a_client_who_comes_late_hears_that_the_shared_watch_has_ended() -> None:
    async with trio.open_nursery() as nursery:
        daemon, late = Daemon(nursery), Client(0)
        nursery.start_soon(Client(0).run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        daemon.commit("a")
        await trio.testing.wait_all_tasks_blocked()
        feed, watch = daemon.feed, daemon.watch

        async def watch_while_the_other_ends(wanted: WatchKeys) -> AsyncGenerator[Page]:
            daemon.feed = Feed(lambda: daemon.history, TrioClock(), lambda: None)
            feed.close()
            for _ in range(5):  # the other client leaves the watch meanwhile
                await trio.lowlevel.checkpoint()
            async with aclosing(watch(wanted)) as pages:
                async for page in pages:
                    yield page

        daemon.consistency.watch = watch_while_the_other_ends
        nursery.start_soon(late.run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        assert (late.heard, late.error) == ([1], "not-quorate")
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("after", "error"), [(3, ""), (4, ""), (5, "forgotten")])
async def test_a_revision_that_the_quorum_never_had_ends_the_watch(
    after: int, error: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A watcher outlives its cluster, which is set up anew. A node that only lags is no reason."""

    async def revision_of_quorum(_records: StoredRecords) -> int:
        return 3

    monkeypatch.setattr(StoredRecords, "revision_of_quorum", revision_of_quorum)
    async with trio.open_nursery() as nursery:
        daemon, client = Daemon(nursery), Client(after)
        nursery.start_soon(client.run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        assert client.error == error
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(("keys", "error"), [(1_000, ""), (1_030, "forgotten")])
async def test_a_revision_that_fits_no_message_lets_the_client_list_again(
    keys: int, error: str
) -> None:
    """A lease ends, and takes a megabyte of keys with it."""
    async with trio.open_nursery() as nursery:
        daemon, client = Daemon(nursery), Client(0)
        ports: Any = SimpleNamespace(world=SimpleNamespace(clock=TrioClock()))
        voter: Any = SimpleNamespace(feed=daemon.feed)
        daemon.consistency.watch = Watching(ports, voter=lambda: voter).follow
        daemon.commit(*(f"a{number:0999}" for number in range(keys)))
        nursery.start_soon(client.run, daemon)
        await trio.testing.wait_all_tasks_blocked()
        assert (client.error, len(client.heard)) == (error, 0 if error else keys)
        nursery.cancel_scope.cancel()
