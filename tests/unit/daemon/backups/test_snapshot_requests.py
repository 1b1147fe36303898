"""`muster data snapshot` while its program starts on the host."""

from __future__ import annotations

from unittest.mock import AsyncMock, Mock

import pytest

from muster.backups.handlers.snapshots import SnapshotHandlers
from muster.base.world import TrioClock
from muster_protocol.control.programs import ProgramParams
from muster_protocol.errors import Refused
from muster_protocol.volumes.archives import BROKEN
from testkit.program_cluster import ProgramsDaemon


async def test_a_request_that_broke_off_is_retried_a_few_times(monkeypatch, autojump_clock):
    node = ProgramsDaemon().node
    node.clock = TrioClock()
    handlers = SnapshotHandlers(node, Mock())
    broken = Refused("failed", BROKEN)
    attempts = AsyncMock(side_effect=[broken, "retained", broken, broken, broken])
    monkeypatch.setattr(handlers, "_retain", attempts)
    assert await handlers.volumes_retain(ProgramParams(name="web"), Mock()) == "retained"
    with pytest.raises(Refused, match="no snapshot of web is confirmed"):
        await handlers.volumes_retain(ProgramParams(name="web"), Mock())
