"""How operators read the values of vital signs."""

from __future__ import annotations

import pytest

from muster_protocol.health.signs import format_sign
from muster_protocol.units import format_duration, format_duration_range


@pytest.mark.parametrize(
    ("sign", "value", "words"),
    [
        ("disk:/var", 0.931, "93 %"),
        ("steal", 0.052, "5.2 %"),
        ("units.failed", 3.0, "3"),
        ("sync", 0.0384, "38 ms"),
        ("clock", 90.0, "90 seconds"),
        ("certificate:/etc/web.pem", 5.02 * 86_400, "5 days"),
        ("daemon.memory", 1.25 * 2**30, "1.2 GiB"),
        ("network.errors:eth0", 0.25, "0.25 per second"),
    ],
)
def test_a_value_has_two_digits_and_its_unit(sign: str, value: float, words: str) -> None:
    assert format_sign(sign, value) == words


@pytest.mark.parametrize(
    ("low_s", "high_s", "words"),
    [
        (6.2 * 3_600, 8.4 * 3_600, "6 to 9 hours"),
        (3 * 86_400, 6.5 * 86_400, "3 to 7 days"),
        (0.0, 700.0, "less than 12 minutes"),
        (0.0, 10.0, "less than 2 minutes"),
    ],
)
def test_a_time_to_come_is_rounded_to_the_outside(low_s: float, high_s: float, words: str) -> None:
    assert format_duration_range(low_s, high_s) == words


def test_one_second_is_singular() -> None:
    texts = [format_duration(seconds) for seconds in (0.001, 1.02, 1.5, 60.0)]
    assert texts == ["1 ms", "1 second", "1.5 seconds", "60 seconds"]
