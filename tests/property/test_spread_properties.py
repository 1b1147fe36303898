"""The shards of a keyed class are spread evenly, with as few moves as possible."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.programs.agent_names import SHARDS
from muster_protocol.scheduler.shards import surplus

SLOTS = [str(number) for number in range(SHARDS)]
placed = st.integers(1, 70).flatmap(
    lambda hosts: st.lists(st.integers(0, hosts - 1), min_size=SHARDS, max_size=SHARDS).map(
        lambda homes: {
            f"n{host:02}": {slot for slot, home in zip(SLOTS, homes, strict=True) if home == host}
            for host in range(hosts)
        }
    )
)


@pytest.mark.slow
@given(placed, st.randoms(use_true_random=False))
def test_only_the_surplus_moves_in_any_order(held: dict[str, set[str]], rng: random.Random) -> None:
    """The rest of the moves stays the same while others arrive, so nothing moves twice."""
    base, larger = divmod(SHARDS, len(held))
    sizes = sorted(map(len, held.values()), reverse=True)
    needed = sum(max(0, size - base - (n < larger)) for n, size in enumerate(sizes))
    first = left = surplus(held)
    assert len(first) == needed
    while left:
        slot = rng.choice(sorted(left))
        next(own for own in held.values() if slot in own).remove(slot)
        assert surplus(held) == left - {slot}, "a free shard counts, too"
        min(held.values(), key=len).add(slot)
        assert surplus(held) == left - {slot}
        left -= {slot}
    assert {len(own) for own in held.values()} <= {base, base + 1}


@pytest.mark.slow
@given(placed, st.sets(st.sampled_from(SLOTS)))
def test_a_failed_shard_makes_no_other_one_move(held: dict[str, set[str]], free: set[str]) -> None:
    before = surplus(held)
    for own in held.values():
        own -= free
    assert surplus(held) <= before
