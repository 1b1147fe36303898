"""The parent of a group's members, on a host without control groups."""

import trio

from muster.base.process_tree import SUBREAPERS
from muster.base.world import TrioClock
from muster.worker.groups.parents import new_parent


async def test_a_command_may_be_gone_before_it_is_added(tmp_path):
    process = await trio.lowlevel.open_process(["true"])
    await process.wait()
    with new_parent("shop", None, runtime=tmp_path, clock=TrioClock()) as parent:
        await parent.add(process.pid)
        assert [each.name for each in (parent.path / SUBREAPERS).iterdir()] == [str(process.pid)]
