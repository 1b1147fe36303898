"""Cut the power of hosts with a btrfs volume. `databases.cloud` has the cuts and the judges."""

import pytest

from databases.cloud import Cloud
from hostkit.lab import GIB

pytestmark = pytest.mark.needs("postgresql", "btrfs-progs")

CUTS = ["host", "host", "replica", "both", "received", "recorded"]
SMALL = {"files": 2000, "size_bytes": 2 * GIB, "copies": 2}
LARGE = {"files": 300_000, "size_bytes": 7 * GIB, "copies": 1}


@pytest.mark.parametrize(
    ("volume", "rounds"),
    [
        pytest.param(SMALL, 1, id="small"),
        pytest.param(LARGE, 5, id="large", marks=pytest.mark.soak),
        pytest.param({**SMALL, "treelog": True}, 1, id="treelog", marks=pytest.mark.soak),
        pytest.param({**SMALL, "nocow": True}, 1, id="nocow", marks=pytest.mark.soak),
    ],
)
def test_power_cuts_damage_no_file_and_lose_only_what_was_announced(lab, volume, rounds):
    cloud = Cloud(lab, "postgres", pages=5000, rate=500, **volume)
    for kind in lab.random.sample(CUTS * rounds, len(CUTS) * rounds):
        cloud.cut(kind)
    cloud.judge_library()
    assert cloud.has_dropped_a_write, "the cuts were harmless, so they prove nothing"
