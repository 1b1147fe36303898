"""The last lines of failures reach the store, within its bounds."""

from __future__ import annotations

import random

import pytest
import trio
from msgspec.structs import replace

from muster.base.world import TrioClock
from muster.scheduler.last_lines import LastLinesWriter
from muster_protocol.base.wire.framing import encode
from muster_protocol.programs import last_lines
from muster_protocol.programs.exchange import (
    InstanceState,
    MemberPhase,
    MemberRun,
    MemberState,
    Phase,
)
from muster_protocol.programs.records import Program, Task
from muster_protocol.store.commands import Put
from muster_protocol.store.listing import items
from muster_protocol.worker.messages import LogLine
from testkit.program_cluster import ProgramsDaemon

CRASH = InstanceState("web", "0", 900, Phase.ENDED, 1.0, code=3)


class Site(ProgramsDaemon):
    async def begin(self, nursery, **fields):
        await self.ask(
            "programs.put", name="web", program=Program(task=Task(command=("x",), **fields))
        )
        self.notices = []
        self.node.clock = TrioClock()
        self.writer = LastLinesWriter(self.node, self.logs, self.notices.append)
        self.writer.observe(())
        nursery.start_soon(self.writer.run)
        return self

    async def fail(self, state, *texts):
        lines = (
            LogLine(state.epoch + at / 10, "0", state.epoch, text) for at, text in enumerate(texts)
        )
        self.cluster.lines[self.node.me] = [("web", line) for line in lines]
        self.writer.observe([state])
        await trio.sleep(1)

    async def texts(self, **params):
        found = await self.ask("programs.logs", name="web", **params)
        return [each.text for each in found if not each.is_note]

    def keys(self):
        return [each.key for each in items(self.cluster.registry.read, last_lines.LAST_LINES)]


@pytest.fixture
async def site(nursery):
    return await Site().begin(nursery)


async def test_they_outlive_their_host_but_not_their_program(site, autojump_clock):
    await site.fail(CRASH, "out of memory")
    assert await site.texts() == ["out of memory"]
    site.down.add(site.node.me)
    assert await site.texts() == await site.texts(failed=True) == ["out of memory"]
    await site.ask("programs.remove", name="web")
    assert site.keys() == []


async def test_a_crash_loop_writes_its_first_failure_and_later_its_newest(site, autojump_clock):
    before = site.cluster.registry.revision
    for number in range(20):
        await site.fail(replace(CRASH, epoch=900 + number), str(number))
    assert await site.texts(failed=True) == ["0"]
    await trio.sleep(100)
    assert await site.texts(failed=True) == ["19"]
    assert site.cluster.registry.revision == before + 2


async def test_they_wait_for_a_quorum(site, autojump_clock):
    site.is_quorate = False
    await site.fail(CRASH, "secret")
    assert [each.fields for each in site.notices] == [{"program": "web", "reason": "no quorum"}]
    site.is_quorate = True
    await trio.sleep(40)
    assert await site.texts(failed=True) == ["secret"]


async def test_an_older_cluster_stores_none(site, autojump_clock):
    site.node.cluster_version = lambda: 6
    await site.fail(CRASH, "x")
    assert site.keys() == []


@pytest.mark.parametrize("once", [False, True])
async def test_exit_code_0_is_a_failure_only_for_a_service(nursery, once, autojump_clock):
    site = await Site().begin(nursery, once=once)
    await site.fail(replace(CRASH, epoch=899, was_asked_to_stop=True), "stopped")
    await site.fail(replace(CRASH, code=0), "bye")
    assert await site.texts(failed=True) == ([] if once else ["bye"])


async def test_each_member_has_its_own_lines(site, autojump_clock):
    members = (MemberState("app", MemberPhase.WAITING, restarts=1),)
    runs = (MemberRun("dump", 5, 900.05, code=1),)
    state = replace(CRASH, phase=Phase.RUNNING, members=members, runs=runs)
    await site.fail(state, "dump: yesterday", "dump: full", "db: app: fine", "app: crash")
    assert await site.texts(failed=True) == ["dump: full", "app: crash"]


async def test_the_oldest_record_makes_way(site, autojump_clock):
    keys = [last_lines.lines_key(f"old{number}") for number in range(last_lines.RECORDS_MAX)]
    for key in keys:
        site.cluster.change(Put(key, b""))
    await site.fail(CRASH, "x")
    assert set(site.keys()) == {*keys[1:], last_lines.lines_key("web")}


def test_any_output_fits_and_keeps_its_end():
    rng = random.Random(1)
    for _ in range(50):
        texts = [
            rng.choice("a€") * rng.choice((0, 9, 80, 8_000)) for _ in range(rng.randint(1, 90))
        ]
        kept = last_lines.bounded(
            [last_lines.Line(float(at), text) for at, text in enumerate(texts)]
        )
        assert sum(len(encode(each)) for each in kept) <= last_lines.BYTES_MAX
        assert 0 < len(kept) <= last_lines.LINES_MAX
        assert [each.wall for each in kept] == list(range(len(texts)))[-len(kept) :]
