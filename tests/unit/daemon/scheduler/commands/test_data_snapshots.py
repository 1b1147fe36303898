"""The snapshot that `muster data restore --at` takes."""

from __future__ import annotations

import datetime
import time

import pytest

from muster.scheduler.commands.data_snapshots import snapshot_at
from muster_protocol.control.backups import SnapshotRow, SnapshotsResult
from muster_protocol.errors import MusterError


@pytest.mark.parametrize(
    ("at", "expected"),
    [("1970-01-01 01:59:59Z", "a1"), ("1970-01-01 02:00Z", "a2"), ("2h", "a3"), ("a2", "a2")],
)
def test_a_time_means_the_newest_snapshot_up_to_that_second(at: str, expected: str) -> None:
    rows = [SnapshotRow(id=f"a{hour}", wall=hour * 3600 + 0.7) for hour in (1, 2, 3)]
    assert snapshot_at(SnapshotsResult(name="app", node="n1", snapshots=rows), at).id == expected


@pytest.fixture
def morning(monkeypatch: pytest.MonkeyPatch) -> SnapshotsResult:
    """Snapshots of 9, 10 and 11 o'clock, seen at 11:52:40. The ids are two hours behind."""
    midnight = datetime.datetime.fromisoformat("2026-12-22").timestamp()
    monkeypatch.setattr(time, "time", lambda: midnight + 11 * 3600 + 52 * 60 + 40)
    rows = [
        SnapshotRow(id=f"20261222-{hour - 2:02}0001-{hour}", wall=midnight + hour * 3600 + 1)
        for hour in (9, 10, 11)
    ]
    return SnapshotsResult(name="app", node="n1", snapshots=rows)


@pytest.mark.parametrize(
    ("at", "hour"),
    [
        ("2026-12-22 9:30", 9), ("2026-12-22T10:00:01.5", 10), ("20261222T1030", 10), ("10:30", 10),
        ("2h ago", 9), ("90 minutes ago", 10), ("latest", 11), ("53 min", 11), ("53m", 10),
        ("20261222-090001", 11),
    ],
)  # fmt: skip
def test_the_ordinary_forms_are_read(morning: SnapshotsResult, at: str, hour: int) -> None:
    assert snapshot_at(morning, at).id.endswith(f"-{hour}")


@pytest.mark.parametrize(
    ("at", "reason"),
    [
        *((f"2026-12-22{end}", "not a valid") for end in (" 10.30", " 10,30", " 10-15", "+10:00")),
        ("5ms", "not a valid"),
        ("1 month ago", "not a valid"),
        ("2027-12-22", "in the future"),
        ("20261222-100001", "has no snapshot"),
        ("20261222-0", "matches 3 snapshots"),
    ],
)
def test_a_doubtful_time_is_refused(morning: SnapshotsResult, at: str, reason: str) -> None:
    with pytest.raises(MusterError, match=reason):
        snapshot_at(morning, at)
