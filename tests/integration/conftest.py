"""Fixtures for real daemons on loopback. Each cluster has a network of its own.

A test that harms no host and changes no setting takes one of the `SHARED` fixtures. The tests of
such a fixture are one group for xdist, so they run in a row. Their cluster ends after the last one,
because idle daemons need CPU time too. It also ends after a failure, which may have harmed it.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import socket
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.daemons import IN_TIME_S, answer_of, with_workers
from testkit.rolling import all_healthy

SHARED = frozenset({"shared_cluster", "shared_hosts", "shared_host"})

_NUMBERS = itertools.count(1)
_ENDS_SHARING = pytest.StashKey[bool]()


def _shared_fixture(item: pytest.Item | None) -> str:
    return min(SHARED.intersection(getattr(item, "fixturenames", ())), default="")


def pytest_itemcollected(item: pytest.Item) -> None:
    if name := _shared_fixture(item):
        item.add_marker(pytest.mark.xdist_group(name))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> None:
    if call.excinfo is not None:
        item.stash[_ENDS_SHARING] = True


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    if _shared_fixture(nextitem) != _shared_fixture(item):
        item.stash[_ENDS_SHARING] = True


def fresh_network() -> str:
    """Three parts of a loopback network that no other running test uses, nor another test run: one
    of two hundred has the same numbers, so each network is held by a socket until this one ends."""
    while True:
        more, number = divmod(next(_NUMBERS), 250)
        network = f"127.{30 + (os.getpid() + more) % 200}.{number}"
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as held:
            try:
                held.bind((f"{network}.254", 7410))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                continue
            held.detach()
            return network


def pickle_watch(hits: Path) -> dict[str, str]:
    """The environment in which a process ends if it loads a pickle, and leaves the file `hits`."""
    watch = Path(__file__).parent / "stubs"
    paths = [str(watch), *filter(None, [os.environ.get("PYTHONPATH")])]
    return {"PYTHONPATH": os.pathsep.join(paths), "MUSTER_PICKLE_HITS": str(hits)}


@pytest.fixture(autouse=True)
def pickle_hits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Watches every process that a test starts."""
    hits = tmp_path / "pickle-hits"
    for name, value in pickle_watch(hits).items():
        monkeypatch.setenv(name, value)
    yield hits
    assert not hits.exists(), hits.read_text()


@pytest.fixture
def network() -> str:
    return fresh_network()


@pytest.fixture
def make_cluster(tmp_path: Path) -> Iterator[Callable[..., LocalCluster]]:
    """Makes clusters that end with the test."""
    made: list[LocalCluster] = []

    def make(size: int = 3, **options: object) -> LocalCluster:
        directory = tmp_path / f"cluster{len(made)}"
        cluster = LocalCluster(directory, size, network=fresh_network(), **options)  # type: ignore[arg-type]
        made.append(cluster)
        return cluster

    yield make
    for cluster in made:
        cluster.close()


@pytest.fixture
def cluster(make_cluster: Callable[..., LocalCluster]) -> LocalCluster:
    """Three nodes that have founded a cluster and elected a leader."""
    made = make_cluster()
    made.start()
    made.wait_for_leader()
    return made


@contextlib.contextmanager
def lasting_cluster(
    directory: Path, size: int = 3, *, has_workers: bool = False
) -> Iterator[LocalCluster]:
    """A running cluster that outlives a test, and therefore has its own watch for pickles."""
    hits = directory / "pickle-hits"
    with LocalCluster(directory, size, network=fresh_network()) as made:
        with pytest.MonkeyPatch.context() as patch:
            for name, value in pickle_watch(hits).items():
                patch.setenv(name, value)
            if has_workers:
                with_workers(made)
            else:
                made.start()
        made.wait_for_leader()
        yield made
    assert not hits.exists(), hits.read_text()


class Sharing:
    """Passes a cluster from one test to the next, healthy and without programs."""

    def __init__(self, directories: pytest.TempPathFactory) -> None:
        self._directories = directories
        self._stack = contextlib.ExitStack()
        self._cluster: LocalCluster | None = None
        self._fixture = ""
        self._used_names: set[str] = set()

    @contextlib.contextmanager
    def lend(self, test: pytest.Item, size: int, *, has_workers: bool) -> Iterator[LocalCluster]:
        if self._cluster is None or self._fixture != _shared_fixture(test):
            self.close()
            self._fixture = _shared_fixture(test)
            directory = self._directories.mktemp("shared")
            starting = lasting_cluster(directory, size, has_workers=has_workers)
            self._cluster = self._stack.enter_context(starting)
        with contextlib.ExitStack() as ending:
            ending.callback(self.close)
            yield self._cluster
            if not test.stash.get(_ENDS_SHARING, False):
                self._clean(self._cluster)
                ending.pop_all()

    def _clean(self, cluster: LocalCluster) -> None:
        first = cluster.nodes[0]
        for row in answer_of(first, "programs.list").programs:
            assert row.name not in self._used_names, f"an earlier test has used the name {row.name}"
            self._used_names.add(row.name)
            with first.client() as client:
                client.programs.remove(row.name)
        wait_for(lambda: not answer_of(first, "programs.list").programs, IN_TIME_S, "no removal")
        wait_for(lambda: all_healthy(cluster), IN_TIME_S, "the shared cluster is not healthy")

    def close(self) -> None:
        self._cluster = None
        self._used_names.clear()
        self._stack.close()


@pytest.fixture(scope="session")
def sharing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Sharing]:
    with contextlib.closing(Sharing(tmp_path_factory)) as made:
        yield made


@pytest.fixture
def shared_cluster(sharing: Sharing, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """Three nodes without workers. A test writes keys of its own."""
    with sharing.lend(request.node, 3, has_workers=False) as made:
        yield made


@pytest.fixture
def shared_hosts(sharing: Sharing, request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    """Three nodes with workers. A test gives its programs names of their own, because the logs,
    events and volumes of a removed program stay."""
    with sharing.lend(request.node, 3, has_workers=True) as made:
        yield made


@pytest.fixture
def shared_host(sharing: Sharing, request: pytest.FixtureRequest) -> Iterator[LocalNode]:
    """As `shared_hosts`, but a cluster of one node."""
    with sharing.lend(request.node, 1, has_workers=True) as made:
        yield made.nodes[0]


@pytest.fixture
def stopped_node(make_cluster: Callable[..., LocalCluster]) -> LocalNode:
    """A node that was never started."""
    return make_cluster(1).nodes[0]


@pytest.fixture
def lone_node(make_cluster: Callable[..., LocalCluster]) -> LocalNode:
    """A cluster of one node that runs."""
    made = make_cluster(1)
    made.start()
    return made.wait_for_leader()
