"""Which host loses packets."""

from __future__ import annotations

import pytest

from muster.base.vitals.links import Losses
from muster_protocol.membership.member import LinkView
from muster_protocol.types import NodeId


def link(number: int, pings: int, answers: int) -> LinkView:
    return LinkView(NodeId(str(number)), None, None, 0, pings, answers)


@pytest.mark.parametrize(
    ("answered", "lost"),
    [
        ((100, 100), 0.0),
        ((80, 80), 0.2),
        ((80, 100), 0.0),  # the other one loses them
        ((80,), 0.2),
        ((80, 80, 80, 20), 0.2),
        ((100, 90, 20), 0.1),  # the last one is out of reach, and the second one has started again
        ((100, 100, 90, 20), 0.0),
    ],
)
def test_a_host_finds_that_it_loses_packets(answered: tuple[int, ...], lost: float) -> None:
    losses = Losses()
    assert losses.read([link(number, 5, 5) for number, _ in enumerate(answered)]) == {}
    signs = losses.read([link(number, 105, 5 + each) for number, each in enumerate(answered)])
    assert signs["network.lost"] == pytest.approx(lost, abs=0.01)


def test_a_loss_is_forgotten_and_a_member_that_returns_counts_anew() -> None:
    losses = Losses()
    losses.read([link(1, 100, 50)])
    for number in range(1, 121):
        (lost,) = losses.read([link(1, 100 + 10 * number, 50 + 10 * number)]).values()
    assert lost < 0.01
    assert losses.read([link(1, 40, 40)]) == {"network.lost": 0.0}


def test_a_host_that_was_cut_off_does_not_lose_packets_later() -> None:
    losses = Losses()
    for number in range(1, 31):
        losses.read([link(member, 10 * number, 10 * number) for member in (1, 2)])
    for number in range(31, 91):
        losses.read([link(member, 10 * number, 300) for member in (1, 2)])
    signs = losses.read([link(member, 910, 310) for member in (1, 2)])
    assert signs["network.lost"] == 0.0


def test_an_isolation_that_begins_and_ends_between_readings_is_no_packet_loss() -> None:
    losses = Losses()
    losses.read([link(1, 100, 100)])
    losses.read([link(1, 110, 101)])
    assert losses.read([link(1, 120, 101)]) == {"network.lost": 0.0}
    assert losses.read([link(1, 130, 102)]) == {"network.lost": 0.0}
    assert losses.read([link(1, 140, 107)])["network.lost"] > 0.04
