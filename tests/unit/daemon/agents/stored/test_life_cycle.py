"""Sizes, quotas, expiry, export, import and migration of keyed agents, through `muster.testing`."""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import math

import msgspec
import pytest
import trio

import muster
from muster.agents.process.keyed import KeyedRun
from muster.agents.stored import staging, transfer
from muster.agents.stored.access import AgentStore
from muster.client.errors import Conflict
from muster.testing import Cluster
from muster_protocol.agents.expiry import IDLE, IDLE_MARKS
from muster_protocol.agents.link import ExpireAgents
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.agent_names import shard_of
from muster_protocol.programs.records import STAGED, STATES
from muster_protocol.store.capacity import LIMIT
from muster_protocol.store.commands import List, Put

pytestmark = pytest.mark.slow

DAY = 86_400.0


class State(msgspec.Struct):
    turns: int = 0


class Chat(muster.Agent):
    keyed = True
    state: State

    @muster.action
    def say(self, count: int = 1, size: int = 10) -> None:
        for _ in range(count):
            self.state.turns += 1
            self.entries[f"{self.state.turns:05}"] = {"text": "x" * size}

    @muster.action
    def count(self) -> int:
        return len(self.entries)

    @muster.action
    def remind(self, days: float) -> None:
        self.plan(days * DAY, Chat.say)

    @muster.action
    def end(self) -> None:
        self.forget()


class Expiring(Chat, expire_after_s=10 * DAY):
    pass


async def say(cluster, *keys, **params):
    for key in keys:
        await cluster.agent("chat", key).call("say", **params)


async def keys_of(cluster):
    return [row.key for row in await cluster.states.sizes("chat")]


async def exported(cluster):
    return [line async for line in cluster.states.export_lines("chat")]


async def test_large_agents_sleep_early_when_their_process_has_too_many(
    autojump_clock, monkeypatch
):
    monkeypatch.setattr("muster_protocol.agents.shard.AWAKE_BYTES_MAX", 100_000)
    stopped = []
    stop = KeyedRun.stop
    monkeypatch.setattr(KeyedRun, "stop", lambda run: (stopped.append(run.start.agent), stop(run)))
    async with Cluster(Chat) as cluster:
        for keys, asleep in (("abc", 0), ("defgh", 5)):
            await say(cluster, *keys, size=30_000)
            await say(cluster, "small")
            await trio.sleep(5.0)
            assert len(stopped) == asleep
        for key in "abcdefgh":
            assert await cluster.agent("chat", key).call("count") == 1


async def test_sizes_count_entries_and_a_quota_spares_other_programs(autojump_clock):
    async with Cluster(Chat, other=Chat) as cluster:
        await cluster.set_quota("chat", 30_000)
        await say(cluster, "anna")
        await say(cluster, "bob", count=20, size=1_000)
        with pytest.raises(muster.Refused, match="chat has reached its quota"):
            await say(cluster, "eva", size=10_000)
        await cluster.agent("other", "eva").call("say", size=90_000)
        bob, anna = await cluster.states.sizes("chat")
        assert (bob.key, bob.entries, bob.stored_bytes // 5_000) == ("bob", 20, 4)
        other, chat = (await cluster.states.usage()).programs
        assert (other.name, chat.stored_bytes) == ("other", bob.stored_bytes + anna.stored_bytes)
        await cluster.agent("chat", "bob").call("end")
        await say(cluster, "eva", size=10_000)
        await cluster.programs.remove("chat")
        assert (await cluster.states.usage()).programs == [other]


# --- expiry ---------------------------------------------------------------------------------------


async def test_only_idle_agents_without_plans_expire_and_only_where_the_class_asks(autojump_clock):
    async with Cluster(chat=Expiring, other=Chat) as cluster:
        await say(cluster, "idle", "reader", "waiting", count=300)
        await cluster.agent("other", "idle").call("say")
        await cluster.agent("chat", "waiting").call("remind", days=14)
        await cluster.advance(9.9 * DAY)
        assert len(await keys_of(cluster)) == 3
        await cluster.agent("chat", "reader").call("count")
        await cluster.kill_host()
        await cluster.advance(3 * DAY)
        assert sorted(await keys_of(cluster)) == ["reader", "waiting"]
        assert await cluster.agent("chat", "idle").call("count") == 0
        await cluster.advance(14 * DAY)
        assert [row.name for row in (await cluster.states.usage()).programs] == ["other"]


@pytest.mark.parametrize("expiry_s", [60, 61, 300, 3_000, 7_200])
@pytest.mark.parametrize("pause_s", [0, 7, 45])
async def test_an_agent_expires_at_most_a_fifth_late(autojump_clock, expiry_s, pause_s):
    async with Cluster(chat=type("Brief", (Chat,), {}, expire_after_s=expiry_s)) as cluster:
        for _ in range(20):  # its replies outgrow its state
            await cluster.agent("chat", "anna").call("say")
            await cluster.agent("chat", "anna").call("count")
        await cluster.advance(pause_s)
        await cluster.agent("chat", "anna").call("count")
        await cluster.advance(expiry_s - 1)
        assert await keys_of(cluster) == ["anna"]
        await cluster.advance(expiry_s / 5 + 1)
        assert await keys_of(cluster) == []


async def stop_for_a_year(cluster):
    await cluster.programs.stop("chat")
    await cluster.advance(365 * DAY)
    await cluster.programs.start("chat")


async def jump_a_year(cluster):
    for clock in (cluster.clock, cluster._daemon._clock):
        clock.wall = lambda wall=clock.wall: wall() + 365 * DAY


async def restore(cluster):
    key = f"{IDLE}chat/{shard_of('anna')}"
    marks = IDLE_MARKS.decode(cluster._store.applied.entry(key).value)
    cluster._store.put(key, msgspec.structs.replace(marks, cluster="the former one"))


async def run_without_expiry(cluster):
    await cluster.replace(Chat)
    await cluster.agent("chat", "anna").call("count")
    await cluster.replace(chat=Expiring)


@pytest.mark.parametrize(
    ("event", "days_left"),
    [(stop_for_a_year, 4), (jump_a_year, 4), (restore, 10), (run_without_expiry, 10)],
)
async def test_only_the_time_for_which_the_class_has_run_counts(autojump_clock, event, days_left):
    async with Cluster(chat=Expiring) as cluster:
        await say(cluster, "anna")
        await cluster.advance(6 * DAY)
        await event(cluster)
        await cluster.advance((days_left - 0.1) * DAY)
        assert await keys_of(cluster) == ["anna"]
        await cluster.advance(2.1 * DAY)
        assert await keys_of(cluster) == []


@pytest.mark.parametrize("is_asleep", [False, True])
async def test_a_late_order_spares_an_agent_that_was_used_since(autojump_clock, is_asleep):
    async with Cluster(chat=Expiring) as cluster:
        await say(cluster, "anna")
        name = f"chat/{shard_of('anna')}"
        seen = cluster._store.applied.entry(f"{STATES}{name}/anna").revision
        if is_asleep:
            await say(cluster, "anna")
            await cluster.advance(600)
        (shard,) = (run for run in cluster._agents.runs.values() if run.start.agent == name)
        shard.receive(ExpireAgents(name, shard.start.epoch, seen, {"anna": seen}))
        await cluster.advance(600)
        assert await keys_of(cluster) == ["anna"]


@pytest.mark.parametrize(
    ("base", "given"), [(muster.Agent, DAY), (Chat, 0), (Chat, "1d"), (Chat, math.nan)]
)
def test_an_expiry_that_cannot_work_is_refused(base, given):
    with pytest.raises(UsageError, match="expire_after_s"):
        type("Bad", (base,), {}, expire_after_s=given)


# --- export and import ----------------------------------------------------------------------------


async def test_an_import_restores_an_export_and_overwrites_only_if_asked(autojump_clock):
    async with Cluster(Chat) as cluster:
        await say(cluster, "anna", "a/ü")
        await say(cluster, "large", "large", "large", count=900, size=400)
        await cluster.agent("chat", "planned").call("remind", days=1)
        lines = await exported(cluster)
    async with Cluster(Chat) as cluster:
        await say(cluster, "anna", "large", count=5)
        with pytest.raises(Conflict, match="muster stop chat"):
            await cluster.states.import_lines("chat", lines)
        await cluster.programs.stop("chat")
        result = await cluster.states.import_lines("chat", lines)
        assert (result.imported, sorted(result.skipped)) == (2, ["anna", "large"])
        assert cluster.state("chat", "large").turns == 5
        assert (await cluster.states.import_lines("chat", lines, replace=True)).imported == 4
        assert await exported(cluster) == lines
        await cluster.programs.start("chat")
        await cluster.advance(1.1 * DAY)
        assert cluster.state("chat", "planned").turns == 1
        assert await cluster.agent("chat", "large").call("count") == 2_700


def large_line(key, turns, names):
    entries = dict.fromkeys(map(str, names), turns)
    return json.dumps({"key": key, "state": {"turns": turns}, "entries": entries})


def data_in(lines):
    return {line["key"]: (line["state"], line["entries"]) for line in map(json.loads, lines)}


@pytest.mark.parametrize("starts", [True, False])
async def test_an_interrupted_import_leaves_each_agent_all_old_or_all_new(
    autojump_clock, monkeypatch, starts
):
    """The import is interrupted before each of its writes in turn."""
    old = [large_line("anna", 1, range(1_200))]
    new = [large_line("anna", 2, range(500, 2_600)), large_line("bob", 2, range(1_100))]
    commit = AgentStore.commit
    outcomes = set()
    async with Cluster(Chat) as cluster:
        for writes in itertools.count():
            await cluster.programs.stop("chat")
            await cluster.states.import_lines("chat", old, replace=True)
            left = iter(range(writes))

            async def commit_some(store, operation, left=left):
                if next(left, None) is None:
                    raise Refused("not-quorate", "the quorum is lost")
                return await commit(store, operation)

            with monkeypatch.context() as patch, contextlib.suppress(muster.MusterError):
                patch.setattr(AgentStore, "commit", commit_some)
                await cluster.states.import_lines("chat", new, replace=True)
                break
            if starts:
                await cluster.programs.start("chat")
                assert await cluster.agent("chat", "anna").call("count") in (1_200, 2_100)
                assert not cluster._store.applied.read(List(STAGED)).entries
            found = data_in(await exported(cluster))
            outcomes.add([data_in(old), data_in(new[:1]), data_in(new)].index(found))
            if "bob" in found:
                break
    assert outcomes == {0, 1, 2}


@pytest.mark.parametrize("limit", ["store", "quota"])
async def test_an_import_moves_its_entries_although_no_space_is_left(
    autojump_clock, monkeypatch, limit
):
    lines = [large_line("anna", 2, range(2_500))]
    move_some = staging.move_some

    async def fill_and_move(store, task, agent):
        if limit == "store":
            await store.execute(Put(LIMIT, b"1000"))
        else:
            await cluster.set_quota("chat", 1_000)
        await move_some(store, task, agent)

    async with Cluster(Chat) as cluster:
        await say(cluster, "anna")
        await cluster.programs.stop("chat")
        monkeypatch.setattr(staging, "move_some", fill_and_move)
        await cluster.states.import_lines("chat", lines, replace=True)
        assert data_in(await exported(cluster)) == data_in(lines)
        assert not cluster._store.applied.read(List(STAGED)).entries


async def test_an_import_replaces_agents_with_the_largest_entries_and_keys(autojump_clock):
    entries = {f"{number}".ljust(256, "k"): "v" * 250_000 for number in range(12)}
    async with Cluster(Chat) as cluster:
        await cluster.programs.stop("chat")
        for turns in (1, 2):
            agents = [{"key": key, "state": {"turns": turns}} for key in ("a" * 255, "a" * 256)]
            lines = [json.dumps(agent | {"entries": entries}) for agent in agents]
            await cluster.states.import_lines("chat", lines, replace=True)
            assert data_in(await exported(cluster)) == data_in(lines)
            entries.popitem()


async def test_a_replaced_agent_counts_only_once_against_the_quota(autojump_clock):
    async with Cluster(Chat) as cluster:
        await cluster.programs.stop("chat")
        await cluster.set_quota("chat", 300_000)
        for turns in (1, 2):
            lines = [large_line("anna", turns, range(2_500))]
            await cluster.states.import_lines("chat", lines, replace=True)
        assert data_in(await exported(cluster)) == data_in(lines)
        assert (await cluster.states.usage()).programs[0].stored_bytes > 200_000


async def test_an_import_into_an_older_cluster_leaves_no_half_agent(autojump_clock, monkeypatch):
    unstaged = functools.partial(transfer.import_pieces, may_stage=False)
    monkeypatch.setattr(transfer, "import_pieces", unstaged)
    lines = [large_line("large", 1, range(2_500))]
    async with Cluster(Chat) as cluster:
        await cluster.programs.stop("chat")
        await cluster.set_quota("chat", 150_000)
        with pytest.raises(muster.MusterError, match="quota"):
            await cluster.states.import_lines("chat", lines)
        assert (await cluster.states.usage()).programs[0].stored_bytes > 50_000
        await cluster.programs.start("chat")
        with pytest.raises(muster.MusterError, match="import was interrupted"):
            await cluster.agent("chat", "large").call("count")
        await cluster.programs.stop("chat")
        await cluster.set_quota("chat", 0)
        assert (await cluster.states.import_lines("chat", lines)).imported == 1
        await cluster.programs.start("chat")
        assert await cluster.agent("chat", "large").call("count") == 2_500


async def test_an_import_that_cannot_fit_leaves_the_existing_agent(autojump_clock):
    entries = dict.fromkeys(map(str, range(2_500)), 1)
    lines = [json.dumps({"key": "anna", "state": {"turns": 1}, "entries": entries})]
    async with Cluster(Chat) as cluster:
        await say(cluster, "anna")
        before = await exported(cluster)
        await cluster.programs.stop("chat")
        await cluster.set_quota("chat", 150_000)
        with pytest.raises(muster.MusterError, match="chat/anna stays as it is"):
            await cluster.states.import_lines("chat", lines, replace=True)
        assert await exported(cluster) == before


# --- migration ------------------------------------------------------------------------------------


class NewState(msgspec.Struct):
    rounds: int = 0


class Message(msgspec.Struct):
    body: str


class Migrating(muster.Agent):
    keyed = True
    state: NewState
    entry_schema = Message

    def migrate(self, old):
        if self.key == "bad state":
            raise ValueError("no way")
        return {"rounds": old["turns"]}

    def migrate_entry(self, old):
        return {"body": old["nothing" if self.key == "bad entry" else "text"]}


async def test_a_migration_converts_all_states_and_entries_and_counts_the_rest(autojump_clock):
    async with Cluster(Chat) as cluster:
        await say(cluster, *map(str, range(20)), "bad state", "bad entry")
        await say(cluster, "large", "large", "large", count=500, size=900)
        await cluster.replace(chat=Migrating)
        assert all(row.is_outdated for row in await cluster.states.sizes("chat"))
        progress = []
        cluster.kill_host_at_save(5)
        result = await cluster.states.migrate("chat", on_progress=progress.append)
        assert (result.done, sorted(result.failed)) == (21, ["bad entry", "bad state"])
        assert progress[0].remaining > progress[1].remaining == result.remaining == 2
        for agent in map(json.loads, await exported(cluster)):
            fields = {field for entry in agent["entries"].values() for field in entry}
            assert fields == {"text" if agent["key"] in result.failed else "body"}
            assert ("rounds" in agent["state"]) == (agent["key"] != "bad state")


def test_a_blocking_test_has_the_same_methods():
    with Cluster(Chat) as cluster:
        cluster.agent("chat", "anna").call("say")
        lines = list(cluster.states.export_lines("chat"))
        cluster.programs.remove("chat")
        cluster.replace(chat=Migrating)
        cluster.programs.stop("chat")
        assert cluster.states.import_lines("chat", lines).imported == 1
        cluster.programs.start("chat")
        assert cluster.states.migrate("chat").done == 1
        with pytest.raises(UsageError, match=r"does not answer programs\.history"):
            cluster.programs.history("chat")
