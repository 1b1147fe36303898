"""A keeper, and the packets that it takes."""

import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from muster_protocol.base.wire import keepers as wire
from muster_protocol.base.wire.keepers import Eviction, EvictionProgress, signed, verified
from muster_protocol.errors import RemoteError
from muster_protocol.limits import PACKET_BYTES_MAX, SECRETS_MAX
from muster_protocol.programs.failover import timeout_of
from muster_protocol.programs.keeper import CENSUS_NODES_MAX, SESSIONS_MAX, Keeper
from muster_protocol.types import Address

ME, HOST, CLUSTER, SESSION, OTHER = (digit * 32 for digit in "12345")
OLD, NEW = b"o" * 32, b"n" * 32


def started(now=0.0, token=7, cluster=CLUSTER):
    return Keeper(ME, cluster, fresh_token=itertools.count(token).__next__, now=now)


def beat(number, **fields):
    return replace(wire.LeaseBeat(CLUSTER, HOST, SESSION, number, ME, 7), **fields)


def report(keeper, now, **fields):
    return keeper.answer(replace(wire.SilenceQuery(ME, 1, SESSION), **fields), now=now)


def test_silence_counts_from_the_start_and_then_from_the_last_heartbeat():
    keeper = started(now=100.0)
    assert (report(keeper, 103.0).silent_s, report(keeper, 103.0).has_heard) == (3.0, False)
    assert keeper.answer(beat(1), now=104.0).is_noted
    assert (report(keeper, 109.0).silent_s, report(keeper, 109.0).has_heard) == (5.0, True)


@given(st.lists(st.integers(1, 5), min_size=1), st.booleans())
def test_recorded_heartbeats_keep_no_dead_host_alive(replayed, has_restarted):
    keeper = started()
    assert keeper.answer(beat(5), now=1.0).is_noted
    if has_restarted:
        keeper = started(now=1.0, token=8)
    replies = [keeper.answer(beat(number), now=9.0) for number in replayed]
    assert not any(reply and reply.is_noted for reply in replies)
    assert report(keeper, 11.0).silent_s == 10.0


def test_a_heartbeat_for_the_former_owner_of_the_address_displaces_none():
    """A dead voter's address has gone to this host, which now gets each heartbeat twice."""
    keeper = started()
    assert keeper.answer(beat(1, keeper=OTHER), now=1.0) is None
    assert keeper.answer(beat(1), now=1.0).is_noted
    assert keeper.answer(beat(1, keeper=OTHER), now=2.0) is None
    assert keeper.answer(beat(1), now=2.0) is None
    assert report(keeper, 3.0).silent_s == 2.0


def test_a_worker_learns_the_token_from_the_first_reply():
    keeper = started(token=99)
    challenge = keeper.answer(beat(1), now=1.0)
    assert keeper.answer(beat(2, token=challenge.token), now=1.0).is_noted


def test_after_the_deadline_of_an_eviction_only_a_worker_that_has_obeyed_is_acknowledged():
    keeper = started()
    eviction = Eviction(1, (40, 41), within_s=30.0)
    report(keeper, 0.0, eviction=eviction)
    report(keeper, 20.0, eviction=eviction)  # a repetition does not move the deadline
    ack = keeper.answer(beat(1), now=29.0)
    assert (ack.is_noted, ack.eviction) == (True, eviction)
    assert not keeper.answer(beat(2, progress=EvictionProgress(1, (41,))), now=30.0).is_noted
    assert report(keeper, 31.0).silent_s == 2.0
    assert keeper.answer(beat(3, progress=EvictionProgress(1)), now=31.0).is_noted


def test_a_recovered_keeper_grants_nothing_to_former_workers_but_names_them():
    keeper = started(cluster=OTHER)
    census = wire.CensusQuery(ME, 1, OTHER)
    assert keeper.answer(beat(1), now=1.0) is None
    keeper.answer(beat(1, session=OTHER, node=ME, cluster=OTHER), now=1.0)
    assert keeper.answer(census, now=2.0).nodes == (HOST,)
    assert keeper.answer(census, now=60.0).nodes == ()


def test_a_keeper_with_too_many_sessions_starts_afresh():
    keeper = started()
    for number in range(SESSIONS_MAX + 1):
        keeper.answer(beat(1, session=f"{number:032x}"), now=1.0)
    assert report(keeper, 50.0).silent_s == 0.0
    assert not keeper.answer(beat(1, session="0" * 32), now=50.0).is_noted


@pytest.mark.parametrize("ours", [(OLD,), (OLD, NEW), (NEW, OLD), (NEW,)])
@pytest.mark.parametrize("theirs", [(OLD,), (OLD, NEW), (NEW, OLD), (NEW,)])
def test_a_packet_needs_one_common_key(ours, theirs):
    packet = signed(beat(1), ours)
    if set(ours) & set(theirs):
        assert verified(packet, theirs) == beat(1)
    else:
        with pytest.raises(RemoteError):
            verified(packet, theirs)


def test_each_changed_or_truncated_packet_is_refused():
    packet = signed(beat(1), [OLD])
    for at, byte in enumerate(packet):
        for damaged in (packet[:at], packet[:at] + bytes([byte ^ 1]) + packet[at + 1 :]):
            with pytest.raises(RemoteError):
                verified(damaged, [OLD])


def test_the_largest_messages_fit_into_a_packet():
    large = 2**62
    epochs = (large,) * wire.EVICTED_MAX
    progress = EvictionProgress(large, epochs)
    for message in (
        beat(large, token=large, progress=progress),
        wire.LeaseAck(SESSION, large, ME, large, eviction=Eviction(large, epochs, 1.5)),
        wire.SilenceReport(ME, large, ME, SESSION, 1.5, progress=progress),
        wire.CensusReport(ME, large, ME, (HOST,) * CENSUS_NODES_MAX),
    ):
        assert len(signed(message, [OLD] * 2 * SECRETS_MAX)) <= PACKET_BYTES_MAX


def test_settings_never_show_their_keys():
    assert "ooo" not in repr([wire.KeeperSettings(ME, CLUSTER, Address("::", 1), (OLD,))])


def test_the_failover_time_is_a_word_or_a_bounded_time():
    valid = {"fast": 2.5, "default": 10, "10s": 10, "90s": 90, "2m": 120, "2 min": 120, "1h": 3600}
    assert {text: timeout_of(text) for text in valid} == valid
    assert {timeout_of(text) for text in ("", "90", "9s", "61m", "-90s", "90s\n", "slow")} == {None}
