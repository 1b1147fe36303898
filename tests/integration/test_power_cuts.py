"""The smallest form of `make acceptance NAME=cuts`."""

import pytest

from databases.cloud import Cloud
from muster.volumes.btrfs.image import why_no_image

pytestmark = pytest.mark.slow


def test_a_btrfs_volume_fails_over_to_a_replica_that_lost_power_after_a_receive(lab):
    if reason := why_no_image(lab.work / "volume", 2**29):
        pytest.skip(reason)
    cloud = Cloud(lab, "sqlite", files=100, pages=100, rate=20, size_bytes=2**28, copies=1)
    cloud.cut("recorded")
    announced = cloud.cut("host")
    assert sum(until - since for since, until in announced) > 0
    cloud.judge_library()
    assert cloud.has_dropped_a_write
