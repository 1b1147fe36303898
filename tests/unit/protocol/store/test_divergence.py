"""Fingerprints of the replicated state, and the members whose fingerprint differs."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.base.wire.raft import Voter
from muster_protocol.store.commands import Command, Delete, Operation, Put
from muster_protocol.store.divergence import (
    FINGERPRINT_INTERVAL,
    LAG_FINGERPRINTS_MAX,
    Diverged,
    Divergence,
)
from muster_protocol.store.registry import Registry
from muster_protocol.types import NodeId

A, B, C = (NodeId(letter * 32) for letter in "abc")
SAME = b"s" * 16
OTHER = b"o" * 16
THIRD = b"t" * 16


def seats(*nodes: NodeId, generation: str = "1" * 16) -> list[Voter]:
    return [Voter(node, generation) for node in nodes]


commands = st.builds(
    lambda session, request, key, value: Command(
        f"{session:032x}", request, 0, 0.0, Delete(key) if value is None else Put(key, value)
    ),
    st.integers(1, 4),
    st.integers(1, 6),
    st.sampled_from(["a", "b", "c"]),
    st.none() | st.binary(max_size=3),
)


@pytest.mark.slow
@given(st.lists(commands, max_size=40))
def test_the_fingerprint_is_that_of_the_state_however_it_came_about(given: list[Command]) -> None:
    registry = Registry(sessions_max=2)
    for command in given:
        registry.apply(command)
    again = Registry.restore(list(registry.capture().slices()))
    assert again.fingerprint() == registry.fingerprint()
    assert again.digest() == registry.digest()


@pytest.mark.slow
@given(st.lists(st.tuples(commands, st.booleans()), max_size=40))
def test_the_fingerprint_does_not_depend_on_when_it_was_computed(
    given: list[tuple[Command, bool]],
) -> None:
    looked_at = Registry(sessions_max=2)
    not_looked_at = Registry(sessions_max=2)
    for command, is_looked_at in given:
        assert looked_at.apply(command) == not_looked_at.apply(command)
        if is_looked_at:
            looked_at.fingerprint()
    assert looked_at.fingerprint() == not_looked_at.fingerprint()


def test_the_fingerprint_of_a_state_is_the_same_in_all_versions() -> None:
    """Or voters of different versions would accuse each other."""
    registry = Registry(sessions_max=2)
    operations: list[Operation] = [
        Put("a", b"1"),
        Put("b", b"2"),
        Delete("a"),
        Put("b", b"3"),
        Put("b", b"4"),
    ]
    for number, operation in enumerate([*operations, operations[-1]]):
        session = f"{min(number, 4) % 3 + 1:032x}"
        request = min(number, 4) + 1
        registry.apply(Command(session, request, min(number, 4), 0.0, operation))
    assert registry.fingerprint().hex() == "9b647d227ed5567d23276221eee6c69c"


@pytest.mark.slow
@given(st.lists(commands, max_size=20), st.lists(commands, max_size=20))
def test_other_states_have_other_fingerprints(one: list[Command], two: list[Command]) -> None:
    registries = Registry(), Registry()
    for registry, given_ in zip(registries, (one, two), strict=True):
        for command in given_:
            registry.apply(command)
    are_same = registries[0].digest() == registries[1].digest()
    assert (registries[0].fingerprint() == registries[1].fingerprint()) == are_same


def test_who_differs_from_a_majority_is_named_once() -> None:
    divergence = Divergence(me=A, replicas=seats(A, B, C))
    assert divergence.compare(A, FINGERPRINT_INTERVAL, SAME) == ()
    assert divergence.compare(B, FINGERPRINT_INTERVAL, OTHER) == (), "the third one will decide"
    assert divergence.compare(C, FINGERPRINT_INTERVAL, SAME) == (
        Diverged(FINGERPRINT_INTERVAL, (B,)),
    )
    for node, state in ((A, SAME), (B, OTHER), (C, SAME)):
        assert divergence.compare(node, 2 * FINGERPRINT_INTERVAL, state) == ()
    assert (divergence.agreed_index, divergence.diverged) == (2 * FINGERPRINT_INTERVAL, (B,))
    assert divergence.indexes == 0


def test_without_a_majority_all_are_named() -> None:
    two = Divergence(me=A, replicas=seats(A, B))
    two.compare(A, FINGERPRINT_INTERVAL, SAME)
    assert two.compare(B, FINGERPRINT_INTERVAL, OTHER) == (Diverged(FINGERPRINT_INTERVAL, (A, B)),)
    three = Divergence(me=A, replicas=seats(A, B, C))
    three.compare(A, FINGERPRINT_INTERVAL, SAME)
    three.compare(B, FINGERPRINT_INTERVAL, OTHER)
    assert three.compare(C, FINGERPRINT_INTERVAL, THIRD) == (
        Diverged(FINGERPRINT_INTERVAL, (A, B, C)),
    )
    assert three.agreed_index == 0


def test_who_lags_is_waited_for_and_not_for_ever() -> None:
    divergence = Divergence(me=A, replicas=seats(A, B, C))
    found = []
    for number in range(1, LAG_FINGERPRINTS_MAX + 2):
        for node, state in ((A, SAME), (B, OTHER)):
            found += divergence.compare(node, number * FINGERPRINT_INTERVAL, state)
    assert found == [Diverged(FINGERPRINT_INTERVAL, (A, B))]
    assert divergence.indexes <= LAG_FINGERPRINTS_MAX
    assert divergence.compare(C, FINGERPRINT_INTERVAL, SAME) == (), "that was evaluated"


def test_one_alone_agrees_with_itself() -> None:
    divergence = Divergence(me=A, replicas=seats(A))
    assert divergence.compare(A, FINGERPRINT_INTERVAL, SAME) == ()
    assert divergence.agreed_index == FINGERPRINT_INTERVAL


def test_other_indexes_are_not_compared() -> None:
    divergence = Divergence(me=A, replicas=seats(A, B))
    divergence.compare(A, FINGERPRINT_INTERVAL + 1, SAME)
    assert divergence.indexes == 0


def test_what_is_far_ahead_is_not_kept() -> None:
    divergence = Divergence(me=A, replicas=seats(A, B, C))
    divergence.compare(B, 10**9 * FINGERPRINT_INTERVAL, OTHER)
    assert divergence.indexes == 0


def test_who_lost_its_seat_is_named_no_more() -> None:
    """It was until the daemon was restarted, and to take the seat is what the runbook says."""
    divergence = Divergence(me=A, replicas=seats(A, B, C))
    for node, state in ((A, SAME), (B, OTHER), (C, SAME)):
        divergence.compare(node, FINGERPRINT_INTERVAL, state)
    divergence.compare(A, 2 * FINGERPRINT_INTERVAL, SAME)
    divergence.compare(B, 2 * FINGERPRINT_INTERVAL, OTHER)
    divergence.compare(B, 3 * FINGERPRINT_INTERVAL, OTHER)
    divergence.reconfigured(seats(A, C))
    assert (divergence.diverged, divergence.indexes) == ((), 1)
    assert divergence.compare(B, 3 * FINGERPRINT_INTERVAL, OTHER) == (), "sent before it knew"
    assert divergence.compare(C, 2 * FINGERPRINT_INTERVAL, SAME) == ()
    assert (divergence.agreed_index, divergence.diverged) == (2 * FINGERPRINT_INTERVAL, ())


def test_who_differed_from_one_that_is_gone_is_named_no_more() -> None:
    two = Divergence(me=A, replicas=seats(A, B))
    two.compare(A, FINGERPRINT_INTERVAL, SAME)
    two.compare(B, FINGERPRINT_INTERVAL, OTHER)
    two.reconfigured(seats(A))
    assert two.diverged == ()
    three = Divergence(me=A, replicas=seats(A, B, C))
    for node, state in ((A, SAME), (B, OTHER), (C, THIRD)):
        three.compare(node, FINGERPRINT_INTERVAL, state)
    three.reconfigured(seats(A, B))
    assert three.diverged == (A, B), "these two differ still"


def test_who_got_another_seat_since_is_named_no_more() -> None:
    """A voter that was isolated while a seat was taken and given again sees only what came of it.
    It named its holder until it was restarted."""
    divergence = Divergence(me=A, replicas=seats(A, B, C))
    for node, state in ((A, SAME), (B, OTHER), (C, SAME)):
        divergence.compare(node, FINGERPRINT_INTERVAL, state)
    divergence.compare(B, 2 * FINGERPRINT_INTERVAL, OTHER)
    divergence.reconfigured([*seats(A, C), *seats(B, generation="2" * 16)])
    assert (divergence.diverged, divergence.indexes) == ((), 0)
