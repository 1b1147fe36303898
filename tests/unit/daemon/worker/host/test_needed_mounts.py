"""A program's file systems have to stay mounted while it runs."""

from __future__ import annotations

import pytest

from muster.base.mounts import Mount
from muster.base.world import TrioClock
from muster.worker.host import needed_mounts

NAS = Mount("0:1", "/mnt/nas", "nfs4", "nas:/shop", is_whole=True, can_write=True)
AUTOMOUNTER = Mount("0:2", "/net", "autofs", "auto.net", is_whole=True, can_write=True)


async def test_a_share_that_stays_unmounted_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is remounted once, and later unmounted. An automounter has let an idle share expire."""
    monkeypatch.setattr(needed_mounts, "POLL_INTERVAL_S", 0.0)
    polls = iter([[NAS], [], [NAS], [], []])
    monkeypatch.setattr(needed_mounts, "mounts", lambda: [AUTOMOUNTER, *next(polls)])
    reports: list[tuple[str, bool]] = []
    needed = ["/net/a", "/mnt/nas/"]
    await needed_mounts.watch_mounts(needed, TrioClock(), lambda *report: reports.append(report))
    assert reports == [("/mnt/nas is no longer mounted", False)]
    assert not list(polls)
