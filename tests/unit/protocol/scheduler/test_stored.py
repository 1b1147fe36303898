"""Read the records about programs from the store."""

from __future__ import annotations

import pytest

from muster_protocol.limits import LIST_KEYS_MAX
from muster_protocol.programs.records import (
    CLUSTER,
    DRAINS,
    MOVES,
    PROGRAMS,
    RESUME,
    SESSIONS,
    Allocation,
    Drain,
    Program,
    StoredRecord,
    Task,
    WorkerSession,
    allocation_key,
    record_bytes,
)
from muster_protocol.scheduler.stored import StoredPrograms, StoredReader
from muster_protocol.store.commands import Command, List, Operation, Put, StoreResult
from muster_protocol.store.registry import Registry

HERE, ELSEWHERE = "a" * 32, "b" * 32
WEB = Program(task=Task(command=("serve",)))


class Store:
    """A store that counts how often it is listed."""

    def __init__(self) -> None:
        self.registry = Registry()
        self.reader = StoredReader()
        self.listed = 0

    def put(self, key: str, value: bytes) -> None:
        number = self.registry.applied
        self.registry.apply(Command(f"{number:032x}", 1, 2**60, 0.0, Put(key, value)))

    def read(self) -> StoredPrograms:
        def read(operation: Operation) -> StoreResult:
            self.listed += isinstance(operation, List)
            return self.registry.read(operation)

        stored = self.reader.read(read, HERE)
        unpaged = StoredReader().read(self.registry.read, HERE, entries=self.registry.entries)
        assert unpaged == stored
        return stored


@pytest.fixture
def store() -> Store:
    return Store()


def test_each_record_has_its_revision(store: Store) -> None:
    allocation, session = Allocation(session="5" * 32, node="1" * 32), WorkerSession(node="1" * 32)
    store.put("colour", b"blue")  # a user's
    store.put(PROGRAMS + "web", record_bytes(WEB))
    store.put(allocation_key("web", "0"), record_bytes(allocation))
    store.put(SESSIONS + "5" * 32, record_bytes(session))
    store.put(DRAINS + "1" * 32, record_bytes(Drain()))
    store.put(f"{MOVES}web/0", record_bytes("n2"))
    stored = store.read()
    assert stored.revision == 6
    assert stored.programs == {"web": StoredRecord(2, WEB, created=2)}
    assert stored.allocations == {("web", "0"): StoredRecord(3, allocation, created=3)}
    assert stored.sessions == {"5" * 32: StoredRecord(4, session, created=4)}
    assert stored.drains == {"1" * 32: StoredRecord(5, Drain(), created=5)}
    assert stored.moves == {("web", "0"): StoredRecord(6, "n2", created=6)}


def test_more_records_than_fit_a_page_are_all_read(store: Store) -> None:
    names = [f"p{number:05}" for number in range(LIST_KEYS_MAX + 10)]
    for name in names:
        store.put(PROGRAMS + name, record_bytes(WEB))
    assert list(store.read().programs) == names


def test_an_unchanged_store_is_not_read_again(store: Store) -> None:
    store.put(PROGRAMS + "web", record_bytes(WEB))
    first = store.read()
    listed = store.listed
    assert store.read() is first
    assert store.listed == listed
    store.put("colour", b"blue")
    again = store.read()
    assert store.listed > listed
    assert again.programs["web"] is first.programs["web"], "decoded once for each revision"


@pytest.mark.parametrize("value", [b"", b"\xc1", record_bytes("text"), b"\x80"])
def test_a_damaged_record_counts_as_missing_and_is_named(store: Store, value: bytes) -> None:
    store.put(PROGRAMS + "bad", value)
    store.put(PROGRAMS + "web", record_bytes(WEB))
    assert list(store.read().programs) == ["web"]
    assert list(store.reader.damaged) == [PROGRAMS + "bad"]
    store.put(PROGRAMS + "bad", record_bytes(WEB))
    assert list(store.read().programs) == ["bad", "web"]
    assert store.reader.damaged == {}


@pytest.mark.parametrize(
    ("home", "resume", "is_held", "may_resume"),
    [
        ("", "", False, False),
        (HERE, "", False, False),
        (ELSEWHERE, "", True, False),
        (ELSEWHERE, ELSEWHERE, True, False),
        (ELSEWHERE, HERE, True, True),
        (HERE, ELSEWHERE, False, False),
    ],
)
def test_programs_of_another_cluster_are_on_hold(
    store: Store, home: str, resume: str, is_held: bool, may_resume: bool
) -> None:
    for key, cluster in ((CLUSTER, home), (RESUME, resume)):
        if cluster:
            store.put(key, cluster.encode())
    stored = store.read()
    assert (stored.is_held, stored.may_resume) == (is_held, may_resume)
