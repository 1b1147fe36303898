"""Which of several hosts a client uses, and when it leaves one."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import anyio
import pytest

import muster
from muster.client._remote import hosts
from muster.client._remote.links import Link
from muster_protocol.control.connection import UNAUTHENTICATED, Code, Failure
from testkit.client_time import hold_time
from testkit.fake_daemon import HANG_UP, SILENCE, a_kv_result, a_status, hello, refusal
from testkit.fake_hosts import ADDRESSES, die, fake_hosts

NO_QUORUM = a_status(verdict="NOT QUORATE", standing="minority")


@pytest.fixture
def daemons(tmp_path, monkeypatch):
    with fake_hosts(tmp_path, monkeypatch) as made:
        yield made


@pytest.fixture
def client(daemons):
    with muster.Client(ADDRESSES, timeout_s=5.0) as made:
        yield made


def put(library: str) -> None:
    async def asynchronously() -> None:
        async with muster.connect(ADDRESSES) as cluster:
            await cluster.kv.put("key", b"x" * 200_000)

    if library == "blocking":
        with muster.Client(ADDRESSES) as cluster:
            cluster.kv.put("key", b"x" * 200_000)
    else:
        anyio.run(asynchronously, backend=library)


@pytest.mark.parametrize("library", ["blocking", "asyncio", "trio"])
@pytest.mark.parametrize("death", [HANG_UP, SILENCE], ids=["killed", "silent"])
def test_a_change_is_retried_at_the_next_host_with_its_number(daemons, monkeypatch, library, death):
    first, second = daemons

    def monotonic():
        """The clock skips the wait for a silent host."""
        return time.monotonic() + (hosts.SILENCE_S if first.params("kv.put") else 0.0)

    monkeypatch.setattr(hosts, "time", SimpleNamespace(monotonic=monotonic, sleep=time.sleep))
    first.greeting = hello(revision=7)
    first.answers("kv.put", die(first, death))
    second.answers("kv.put", a_kv_result())
    put(library)
    (sent,), (retried,) = first.params("kv.put"), second.params("kv.put")
    assert (retried.session, retried.request, retried.since) == (sent.session, sent.request, 7)
    assert retried.value == sent.value


def test_a_command_is_not_sent_to_a_second_host(daemons, client):
    first, second = daemons
    first.answers("programs.restart", die(first, HANG_UP))
    with pytest.raises(muster.OutcomeUnknown):
        client.call("programs.restart", name="web")
    assert not second.params("programs.restart")


@pytest.mark.parametrize(("standing", "used"), [("minority", "b"), ("electing", "a")])
def test_a_host_without_a_quorum_is_passed_over_but_not_for_an_election(
    daemons, client, standing, used
):
    daemons[0].answers("status", a_status(verdict="NOT QUORATE", standing=standing))
    assert client.call("whoami").node == used


def test_a_host_that_loses_its_quorum_is_left(daemons, client):
    first, second = daemons
    assert client.call("whoami").node == "a"
    first.answers("status", NO_QUORUM)
    first.answers("kv.get", refusal(Code.NOT_QUORATE))
    second.answers("kv.get", a_kv_result())
    assert client.kv.get("key") == a_kv_result().entry


def test_a_cluster_without_a_quorum_still_says_so(daemons, client, monkeypatch):
    hold_time(monkeypatch)
    for daemon in daemons:
        daemon.answers("status", NO_QUORUM)
        daemon.answers("kv.get", refusal(Code.NOT_QUORATE))
    assert client.status() == NO_QUORUM
    with pytest.raises(muster.NotQuorate):
        client.call("kv.get", key="key", timeout_s=1.0)


def test_a_silent_first_host_costs_only_its_head_start(daemons, client, monkeypatch):
    monkeypatch.setattr(hosts, "HEAD_START_S", 0.01)
    daemons[0].greeting = SILENCE
    assert client.call("whoami").node == "b"


def test_a_refused_token_is_not_tried_at_other_hosts(daemons, monkeypatch):
    monkeypatch.setattr(hosts, "PROBE_INTERVAL_S", 60.0)  # a probe would count as a connection
    daemons[0].greeting = Failure(0, Code.PERMISSION, "wrong", details={UNAUTHENTICATED: True})
    with pytest.raises(muster.Forbidden, match="wrong"):
        muster.Client(ADDRESSES, token="wrong").status()
    assert [daemon.connections for daemon in daemons] == [1, 0]


def test_the_error_has_a_line_for_each_host(daemons, client):
    daemons[0].greeting = b"Welcome to this host\n"
    daemons[1].greeting = HANG_UP
    with pytest.raises(muster.Unreachable, match=r"ssh://a: .*Welcome.*\n.*ssh://b: it closed"):
        client.status()


def test_many_threads_stay_below_the_logins_that_sshd_takes_at_once(daemons, monkeypatch):
    """A login here lasts until eleven are under way, which sshd refuses, or for a moment."""
    startups = threading.Semaphore(10)
    has_dropped = threading.Event()

    def log_in(transport, first_message):
        if not startups.acquire(blocking=False):
            has_dropped.set()
            raise OSError("past MaxStartups")
        has_dropped.wait(0.2)
        startups.release()
        return Link(transport, first_message)

    monkeypatch.setattr(hosts, "Link", log_in)
    with muster.Client("ssh://a") as client, ThreadPoolExecutor(16) as threads:
        list(threads.map(client.call, ["whoami"] * 16))
    assert len(daemons[0].params("whoami")) == 16
    assert not has_dropped.is_set()


class Logins:
    """Each one takes three seconds on a clock that otherwise stands still. The watcher looks at its
    host several times meanwhile."""

    def __init__(self, monkeypatch):
        self.now = 0.0
        self.step_s = 3.0
        self.begun = threading.Semaphore(0)
        self.ended = threading.Semaphore(0)
        clock = SimpleNamespace(monotonic=lambda: self.now, sleep=time.sleep)
        for name, value in {"time": clock, "Link": self.log_in, "HEAD_START_S": 60.0}.items():
            monkeypatch.setattr(hosts, name, value)
        monkeypatch.setattr(hosts, "WATCH_INTERVAL_S", 0.005)
        monkeypatch.setattr(hosts, "PROBE_INTERVAL_S", 0.05)

    def log_in(self, transport, first_message):
        self.now += self.step_s
        self.begun.release()
        time.sleep(0.05)  # so that the watcher looks at the host during the login
        link = Link(transport, first_message)
        self.ended.release()
        return link


def test_a_host_is_not_left_because_its_probe_logs_in_as_slowly_as_its_client(daemons, monkeypatch):
    logins = Logins(monkeypatch)
    with hosts.Remote(ADDRESSES).dial():
        for _ in ("client", "probe"):
            logins.ended.acquire()
        assert logins.now == 2 * logins.step_s
        assert daemons[1].connections == 0


@pytest.mark.usefixtures("daemons")
def test_the_probe_goes_on_while_a_connection_is_replaced(monkeypatch):
    logins = Logins(monkeypatch)
    logins.step_s = 0.0
    remote = hosts.Remote(ADDRESSES)
    with remote.dial() as old:
        old.setblocking(True)
        assert old.recv(65_536)
        for _ in ("client", "probe"):
            logins.begun.acquire()
            logins.ended.acquire()
        new = remote.dial()
        logins.begun.acquire()
    with new:
        assert not logins.begun.acquire(timeout=0.25)
