"""Without a terminal, a long transfer shows its progress in a line now and then."""

from __future__ import annotations

import itertools
from pathlib import Path

import pytest

from muster.scheduler.commands import waiting
from muster_protocol.control.backups import StreamItem
from testkit.commandline import muster
from testkit.fake_daemon import FakeDaemon, Stream


@pytest.mark.parametrize(("step_s", "sizes"), [(0.5, []), (10.0, [2, 5, 8])])
def test_only_a_long_export_shows_its_progress(
    daemon: FakeDaemon,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    step_s: float,
    sizes: list[int],
) -> None:
    monkeypatch.setattr(waiting, "now", itertools.count(0.0, step_s).__next__)
    items = [StreamItem(data=b"x", node="n2", wall=1e9)] * 9
    daemon.answers("volumes.export", Stream([*items, StreamItem(is_last=True)]))
    argv = "data", "export", "wiki", str(tmp_path / "wiki.tar")
    outcome = muster(*argv, environ={"MUSTER_SOCKET": str(daemon.path)})
    assert outcome.stderr.splitlines() == [f"muster: wiki: {size} B from n2" for size in sizes]
