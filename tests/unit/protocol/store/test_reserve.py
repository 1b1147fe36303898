"""A store that users have filled still takes the cluster's own records."""

from __future__ import annotations

import itertools

import pytest

from muster_protocol.access.table import ACCESS
from muster_protocol.base import features
from muster_protocol.control.backups import RESTORED
from muster_protocol.health.problems import PROBLEMS, SILENCES
from muster_protocol.programs import records
from muster_protocol.store import leases, reserve
from muster_protocol.store.commands import Command, Delete, Put, Raise, Rejected, Transaction
from muster_protocol.store.registry import Registry
from muster_protocol.store.votes import VOTES

LIMIT = 64 * 1024
OF_SCHEDULER = (
    records.ALLOCATIONS, records.SESSIONS, records.DRAINS, records.MOVES, records.DATA,
    records.REMOVED,
    records.FENCES, records.CLUSTER, records.RESUME, RESTORED,
)  # fmt: skip
OF_CLIENTS = (leases.LEASES, leases.LEASED, leases.LOCKS, PROBLEMS, SILENCES, VOTES, ACCESS)
OF_USERS = ("", records.PROGRAMS, records.SECRETS, records.CODE, records.STATES, records.ENTRIES)


class Store:
    def __init__(self, version=features.RESERVE.cluster_version):
        self.registry = Registry(store_bytes_max=LIMIT)
        self.numbers = itertools.count(1)
        self.takes(Raise(version))
        for prefix in OF_USERS:
            assert self.takes(Put(prefix + "old", b""))
        self.fill("")

    def takes(self, operation):
        result = self.registry.apply(Command("a" * 32, next(self.numbers), 0, 0.0, operation))
        return not (isinstance(result, Rejected) and result.is_full)

    def fill(self, prefix):
        """To the last byte."""
        self.takes(Put(prefix + "old", b""))
        size = 0
        for step in (4096, 64, 1):
            while self.takes(Put(prefix + "old", bytes(size + step))):
                size += step


@pytest.mark.parametrize("prefix", OF_SCHEDULER + OF_CLIENTS + OF_USERS)
def test_a_full_store_takes_only_new_records_of_the_cluster(prefix):
    store = Store()
    assert store.registry.store_bytes == LIMIT
    assert store.takes(Put(prefix + "new", b"x")) == (prefix not in OF_USERS)


def test_an_older_cluster_has_no_reserve_because_its_replicas_would_differ():
    assert not Store(features.RESERVE.cluster_version - 1).takes(
        Put(records.ALLOCATIONS + "new", b"x")
    )


def test_agents_and_clients_cannot_use_up_the_reserve_of_the_scheduler():
    store = Store()
    store.fill(records.STATES)
    assert store.registry.store_bytes > LIMIT
    assert store.takes(Put(leases.LOCKS + "new", b"x"))
    store.fill(leases.LOCKS)
    assert store.takes(Put(records.ALLOCATIONS + "new", b"x"))
    assert store.takes(Put(records.PROGRAMS + "old", b"stopped"))
    assert not store.takes(Put(records.PROGRAMS + "old", bytes(2 * reserve.SMALL_CHANGE_BYTES)))


def test_a_transaction_cannot_smuggle_a_key_into_the_reserve():
    store = Store()
    lease = Put(leases.LEASED + "new", b"")
    assert not store.takes(Transaction((), (lease, Put("new", b"")), ()))
    assert store.takes(Transaction((), (lease, Delete(records.CODE + "old")), ()))
