"""A node asks at first, answers who asks, and later only says that it is there."""

from __future__ import annotations

import pytest

from muster_protocol.errors import RemoteError
from muster_protocol.membership.announcement import (
    ADDRESS_TTL_S,
    ADDRESSES_MAX,
    ANNOUNCE_INTERVAL_S,
    REPLY_INTERVAL_MIN_S,
    Announcement,
    Announcer,
    decode_announcement,
    encode_announcement,
)
from muster_protocol.types import Address

ME = Address("192.0.2.1", 7411)
OTHER = Address("192.0.2.2", 7411)


def test_a_node_asks_often_at_first_and_later_only_announces_itself() -> None:
    announcer = Announcer(now=0.0)
    sent = []
    for _ in range(8):
        now = announcer.deadline
        announcement = announcer.due(ME, now=now)
        assert announcement is not None
        assert announcer.due(ME, now=now) is None
        sent.append((now, announcement.asks))
    asked = sent[:5]
    periodic = sent[5:]
    assert asked == [(0.0, True), (1.0, True), (3.0, True), (7.0, True), (15.0, True)]
    assert periodic == [(31.0 + ANNOUNCE_INTERVAL_S * number, False) for number in range(3)]


def test_questions_get_one_answer_a_second_however_many_come() -> None:
    announcer = Announcer(now=0.0)
    while announcer.deadline < 100.0:
        announcer.due(ME, now=announcer.deadline)
    answers = []
    now = 100.0
    while now < 105.0:
        announcer.add(Announcement(OTHER, asks=True), now=now)
        if announcer.due(ME, now=now) is not None:
            answers.append(now)
        now += 0.125
    assert answers == [100.0 + REPLY_INTERVAL_MIN_S * number for number in range(5)]


def test_an_answer_causes_no_answer() -> None:
    announcer = Announcer(now=0.0)
    announcer.due(ME, now=0.0)
    before = announcer.deadline
    assert announcer.add(Announcement(OTHER, asks=False), now=0.5)
    assert announcer.deadline == before


def test_an_address_is_news_until_it_is_known_and_again_when_it_was_forgotten() -> None:
    announcer = Announcer(now=0.0)
    announcement = Announcement(OTHER, asks=False)
    assert [announcer.add(announcement, now=at) for at in (0.0, ANNOUNCE_INTERVAL_S)] == [
        True,
        False,
    ]
    assert announcer.addresses(now=ANNOUNCE_INTERVAL_S + ADDRESS_TTL_S) == (OTHER,)
    later = ANNOUNCE_INTERVAL_S + ADDRESS_TTL_S + 1.0
    assert announcer.addresses(now=later) == ()
    assert announcer.add(announcement, now=later)


def test_the_newest_addresses_are_kept() -> None:
    announcer = Announcer(now=0.0)
    addresses = [Address("192.0.2.2", port) for port in range(1, ADDRESSES_MAX + 10)]
    for address in addresses:
        announcer.add(Announcement(address, asks=False), now=0.0)
    assert announcer.addresses(now=0.0) == tuple(addresses[-ADDRESSES_MAX:])


def test_an_announcement_is_read_as_it_was_written_and_anything_else_refused() -> None:
    announcement = Announcement(ME, asks=True)
    assert decode_announcement(encode_announcement(announcement)) == announcement
    with pytest.raises(RemoteError):
        decode_announcement(b"\x93\x00\xa0\x90")  # a packet of gossip, sent here by mistake
