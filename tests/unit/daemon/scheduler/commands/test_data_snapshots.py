"""The snapshot that `muster data restore --at` takes."""

from __future__ import annotations

import pytest

from muster.scheduler.commands.data_snapshots import snapshot_at
from muster_protocol.control.backups import SnapshotRow, SnapshotsResult


@pytest.mark.parametrize(
    ("at", "expected"),
    [("1970-01-01 01:59:59Z", "a1"), ("1970-01-01 02:00Z", "a2"), ("2h", "a3"), ("a2", "a2")],
)
def test_a_time_means_the_newest_snapshot_up_to_that_second(at: str, expected: str) -> None:
    rows = [SnapshotRow(id=f"a{hour}", wall=hour * 3600 + 0.7) for hour in (1, 2, 3)]
    assert snapshot_at(SnapshotsResult(name="app", node="n1", snapshots=rows), at).id == expected
