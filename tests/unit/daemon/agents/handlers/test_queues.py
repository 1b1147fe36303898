"""The daemon vouches for a consumer only within its rights."""

from __future__ import annotations

import pytest

from muster.agents.handlers.queues import QueueHandlers
from muster.control.requests import Caller
from muster_protocol.access.rights import rights_of
from muster_protocol.errors import Refused
from testkit.fake_node import FakeNode


async def test_a_consumer_ends_no_job_of_a_queue_outside_its_grants():
    handlers = QueueHandlers(FakeNode(), None)
    consumer = Caller(1, 1, 1, rights=rights_of(["use:thumbnails"]))
    with pytest.raises(Refused, match="the role use for 'mails'"):
        await handlers._call(consumer, "mails", "end", {})
