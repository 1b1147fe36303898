"""The smallest form of `make acceptance NAME=cuts`."""

import pytest

from acceptance import cuts
from hostkit.network import can_make_namespaces
from muster.volumes.btrfs.image import why_no_image
from testkit.recording import Record

pytestmark = pytest.mark.slow


def test_a_btrfs_volume_fails_over_to_a_replica_that_lost_power_after_a_receive(tmp_path):
    if reason := why_no_image(tmp_path / "volume", 2**29):
        pytest.skip(reason)
    if not can_make_namespaces():
        pytest.skip("needs network namespaces and bridges")
    sizes = "--database sqlite --files 100 --pages 100 --rate 20 --image-mib 256"
    options = f"{sizes} --cuts 2 --only recorded host --seed 0"
    record = Record()
    cuts.run(cuts.parser().parse_args(options.split()), record)
    assert list(record.samples) == ["recorded", "host"]
    assert record.samples["host"]["sqlite"]["announced_s"][0] > 0
