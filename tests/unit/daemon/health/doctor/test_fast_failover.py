"""The doctor's verdict on the network for fast failover."""

from __future__ import annotations

import itertools

import pytest
import trio

from muster.base.world import TrioClock
from muster.health.doctor.fast_failover import evaluate, sample
from muster_protocol.control.methods import DiagnosisResult, PeerSeen, PingSample


def diagnosis(*lost: int, is_fast: bool) -> DiagnosisResult:
    peers = [
        PeerSeen(
            address="",
            origin="member",
            name=f"n{number}",
            pings=PingSample(sent=50, lost=each, slowest_ms=3.0),
        )
        for number, each in enumerate(lost)
    ]
    return DiagnosisResult(
        node="",
        back="10.0.0.1:7411",
        key_ids=[],
        settings={},
        peers=peers,
        is_failover_fast=is_fast,
    )


@pytest.mark.parametrize(
    ("lost", "is_fast", "verdict", "words"),
    [
        ((0, 5), True, "OK", "within 3 ms"),
        ((0, 0), False, "OK", "good enough"),
        ((0, 20), True, "WARN", "20 of 50 packets to n1"),
        ((0, 20), False, "SKIP", "is off, and would not work well"),
        ((), None, "SKIP", "older release"),
        ((0,), True, "WARN", "needs 2 other voters"),
    ],
)
def test_the_verdict_follows_the_loss_and_the_setting(lost, is_fast, verdict, words) -> None:
    finding = evaluate(diagnosis(*lost, is_fast=is_fast))
    assert (finding.verdict, words in finding.what) == (verdict, True)


async def test_a_sample_counts_lost_packets_and_the_slowest_reply(autojump_clock: object) -> None:
    numbers = itertools.count()

    async def ping(timeout_s: float) -> bool:
        is_lost = next(numbers) % 10 == 0
        await trio.sleep(timeout_s if is_lost else 0.03)
        return not is_lost

    assert await sample(ping, TrioClock()) == PingSample(sent=50, lost=5, slowest_ms=30.0)
