"""No code goes on as the holder of a lock that it does not have."""

from __future__ import annotations

import asyncio
import errno
import socket
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import NoReturn

import pytest

import muster
from muster.client._renewal import Renewal
from muster.client.blocking import Client
from muster.client.errors import Unreachable
from muster_protocol.control.store import LeaseResult, LockResult
from muster_protocol.errors import UsageError
from testkit.fake_daemon import FakeDaemon

DONE = LeaseResult(message="done")


async def a_coroutine() -> None:
    pass


def a_generator() -> Iterator[None]:
    yield


async def an_async_generator() -> AsyncIterator[None]:
    yield


@pytest.mark.parametrize("function", [a_coroutine, a_generator, an_async_generator])
def test_a_lock_decorates_no_function_whose_body_runs_after_the_call(
    daemon: FakeDaemon, function: Callable[[], object]
) -> None:
    client = Client(str(daemon.path))
    for block in (client.lock("it"), client.lease()):
        with pytest.raises(UsageError, match="use a with block inside"):
            block(function)


def test_a_lock_decorates_each_call_of_a_plain_function(daemon: FakeDaemon) -> None:
    for method in ("leases.open", "leases.renew", "leases.end"):
        daemon.answers(method, DONE)
    daemon.answers("locks.take", LockResult(name="it", token=17))
    with Client(str(daemon.path)) as client:

        @client.lock("it")
        def taken() -> int:
            return len(daemon.params("locks.take"))

        assert [taken(), taken()] == [1, 2]


@pytest.mark.parametrize("address", ["", "ssh://web1.invalid"])
def test_too_many_open_files_are_an_error_that_renewals_retry(
    daemon: FakeDaemon, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A busy server is out of descriptors for a moment, while it holds a lock."""

    def exhausted(*_arguments: object) -> NoReturn:
        raise OSError(errno.EMFILE, "Too many open files")

    client = Client(address or str(daemon.path))
    with monkeypatch.context() as patch:
        patch.setattr(socket, "socket", exhausted)
        patch.setattr(socket, "socketpair", exhausted)
        with pytest.raises(Unreachable, match="Too many open files"):
            client.version()


def test_a_holder_learns_that_its_renewals_have_crashed(
    daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    def crash(_renewal: Renewal) -> NoReturn:
        raise MemoryError

    lost = threading.Event()
    renewal = Renewal(Client(str(daemon.path)), on_lost=lost.set)
    renewal.holding.renewed(float("inf"))
    monkeypatch.setattr(Renewal, "_delay_s", crash)
    with pytest.raises(MemoryError):
        renewal._run()
    renewal.stop()
    assert (lost.is_set(), renewal.is_lost) == (True, True)


@pytest.mark.parametrize("is_async", [False, True])
def test_a_lock_stays_held_if_a_script_drops_its_block(daemon: FakeDaemon, is_async: bool) -> None:
    """The script calls `__enter__` itself, to hold the lock until its end."""
    for method in ("leases.open", "leases.renew", "leases.end"):
        daemon.answers(method, DONE)
    daemon.answers("locks.take", LockResult(name="it", token=17))

    def hold() -> None:
        with Client(str(daemon.path)) as client:
            block = weakref.ref(made := client.lock("it"))
            made.__enter__()
            del made
            assert daemon.params("leases.end") == []
            block().__exit__(None, None, None)
            assert block() is None

    async def hold_async() -> None:
        async with muster.connect(str(daemon.path)) as client:
            block = weakref.ref(made := client.lock("it"))
            await made.__aenter__()
            del made
            await block().__aexit__(None, None, None)

    asyncio.run(hold_async()) if is_async else hold()
    assert len(daemon.params("leases.end")) == 1
