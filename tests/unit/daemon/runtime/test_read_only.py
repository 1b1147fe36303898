"""Actions with `read_only=True` save nothing."""

from __future__ import annotations

import msgspec
import pytest

import muster
from muster.testing import Cluster


class State(msgspec.Struct):
    total: int = 0


class Reader(muster.Agent):
    state: State

    @muster.action(read_only=True)
    def plain(self, change: str = "") -> int:
        if change == "state":
            self.state.total += 1
        elif change == "entries":
            self.entries["a"] = 1
        elif change == "plan":
            self.plan(1.0, Reader.plain)
        elif change == "emit":
            self.emit("reader.total.changed")
        return self.state.total + len(self.entries)

    @muster.action(read_only=True)
    async def waiting(self, change: str = "") -> int:
        return self.plain(change)

    routes = {"reader.total.asked": waiting}  # noqa: RUF012 (as users write it)


@pytest.mark.parametrize("action", ["plain", "waiting"])
async def test_a_call_is_repeated_after_a_death_and_saves_nothing(autojump_clock, action):
    async with Cluster(Reader) as cluster:
        saves_of_a_start = cluster._store.saves
        assert await cluster.agent("reader").call(action) == 0
        await cluster.send(muster.Emit("reader.total.asked", {}))
        cluster.kill_host_during(action)
        assert await cluster.agent("reader").call(action) == 0
        assert cluster._store.saves == 2 * saves_of_a_start


@pytest.mark.parametrize("action", ["plain", "waiting"])
@pytest.mark.parametrize("change", ["state", "entries", "plan", "emit"])
async def test_a_change_fails_the_call_and_is_undone(autojump_clock, action, change):
    async with Cluster(Reader) as cluster:
        saves = cluster._store.saves
        with pytest.raises((muster.Refused, muster.UsageError), match=r"read_only|async action"):
            await cluster.agent("reader").call(action, change=change)
        assert await cluster.agent("reader").call("plain") == 0
        assert (cluster._store.saves, cluster.emitted) == (saves, [])


@pytest.mark.parametrize("table", ["outcomes", "failures"])
def test_no_other_action_follows_from_it(table):
    kind = type("Bad", (Reader,), {table: {Reader.waiting: Reader.plain}})
    with pytest.raises(muster.UsageError, match="waiting is read_only, so it can have no"):
        kind()
