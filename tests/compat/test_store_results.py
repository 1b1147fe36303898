"""In a mixed cluster, this release and 0.5.0 must make the same state of the same log."""

import hashlib
import random

import pytest

from muster_protocol.base.wire.framing import encode
from muster_protocol.store import commands as c
from muster_protocol.store.registry import Registry

OF_0_5_0 = "cffe2e83f8a1c5f5e35cfa04329847f83c9b228d1862e9ad8cd4c85a6d07dfeb"
"""The result of `digest_of_random_logs` with the package `muster_protocol` of that release."""

OF_AGENTS = ["\0entries/a/1\0", "\0entries/q\0"]
PREFIXES = [*OF_AGENTS, "\0states/a/", "\0before/", "\0places/", "\0programs/", "\0tasks/", "user"]


def random_operation(rng):
    names = [str(number) for number in rng.sample(range(25), 8)]
    keys = [rng.choice(PREFIXES) + name for name in names]
    puts = [c.Put(key, rng.randbytes(rng.randrange(300))) for key in keys]
    delete = c.Delete(keys[-1])
    is_new = c.Condition(keys[0], "version", "<", 2)
    state = c.Put("\0states/q", puts[0].value)
    ranges = tuple(tuple(sorted(rng.sample(names, 2))) for _ in range(rng.randrange(3)))
    values = {name: rng.randbytes(rng.choice((0, 9, 200))) for name in names}
    return rng.choice(
        [
            *puts[:2],
            delete,
            c.Transaction((is_new,), (*puts[:2], delete), (puts[2],)),
            c.DeletePrefix(keys[0][: rng.randrange(1, 12)], 2),
            c.BulkTransaction((), state, rng.choice(OF_AGENTS), ranges, values),
        ]
    )


def digest_of_random_logs():
    """Covers results, fingerprints and snapshots, also of stores that are full."""
    digest = hashlib.sha256()
    for limit in (8_000, 20_000, 1_000_000):
        rng = random.Random(limit)
        store = Registry(store_bytes_max=limit)
        store.version = 6
        for request in range(1, 1_500):
            command = c.Command(f"{rng.randrange(9):032}", request, 0, 1.0, random_operation(rng))
            digest.update(encode(store.apply(command)) + store.fingerprint())
        digest.update(store.digest().encode())
    return digest.hexdigest()


@pytest.mark.slow
def test_random_logs_have_the_results_of_0_5_0(monkeypatch):
    monkeypatch.setattr("muster_protocol.store.paged_table.PAGE_BYTES", 700)
    assert digest_of_random_logs() == OF_0_5_0
