"""A damaged page without another copy costs only its own agents, on whole simulated nodes."""

import contextlib

import pytest
import trio

from muster.agents.handlers import stored_tasks
from muster.agents.handlers.lost_pages import loss_since
from muster.agents.handlers.states import StateHandlers
from muster.agents.stored import staging, tasks
from muster.agents.stored.access import AgentStore
from muster.backups.handlers.backups import BackupHandlers
from muster.base.world import SeededEntropy
from muster.store.commands import contents
from muster.store.commands.tally import Tally
from muster.store.disaster_recovery import read_voter, recover
from muster.store.disk.page_files import PagesDamaged
from muster_protocol.agents.staged import BLANK
from muster_protocol.agents.state import IMPORTING, SAVED_STATES, SavedState
from muster_protocol.agents.stored_agents import described, stored_agents
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.programs import AgentsParams
from muster_protocol.control.states import AgentPiece, ClassParams, ImportParams
from muster_protocol.control.store import BackupParams
from muster_protocol.errors import DiskFull, OutcomeUnknown, Refused
from muster_protocol.programs import records as r
from muster_protocol.programs.agent_names import called_name
from muster_protocol.store import commands as c
from muster_protocol.store.deletions import TASKS
from muster_protocol.store.losses import LAST_LOSS
from muster_protocol.store.registry import Registry
from testkit.control import ME, audit_of, store_requests_of
from testkit.node_cluster import registry_of
from testkit.paged_cluster import (
    AGENTS,
    chat_cluster,
    damage,
    database_of,
    use_tiny_pages,
    voter_of,
)

pytestmark = pytest.mark.slow

VICTIM = AGENTS[3]
SAVED = encode(SavedState(1, "one", encode({})))


@pytest.fixture(autouse=True)
def tiny_pages(monkeypatch):
    use_tiny_pages(monkeypatch)


async def prepare(chat, sim):
    """Declare the class, and put all its pages into each voter's Raft snapshot."""
    task = r.Task(agent=r.AgentCode(module="chat", keyed=True))
    await chat.do(sim, c.Put(r.PROGRAMS + "chat", encode(r.Program(task=task, is_wanted=False))))
    for agent in AGENTS:
        await chat.do(sim, c.Put(r.STATES + agent, SAVED))
    await trio.sleep(1.0)
    for each in filter(voter_of, chat.cluster.up):
        await voter_of(each).snapshots.covering(voter_of(each).applied_index)


def lost_in(registry, chat):
    """The agents that refuse calls. All others must be whole."""
    stored = {entry.key: entry.value for entry in registry.capture().all_entries()}
    lost = [a for a in AGENTS if SAVED_STATES.decode(stored[r.STATES + a]).code == IMPORTING]
    assert all(chat.acknowledged[agent] <= stored.keys() for agent in AGENTS if agent not in lost)
    assert VICTIM in lost
    assert len(lost) <= 3
    return lost


async def backup(sim, **options):
    stream = store_requests_of(sim).store_backup(BackupParams(**options), ME)
    items = [item async for item in stream]
    return Registry.restore(item.slice for item in items if item.slice), items[-1].lacks


def handlers(sim):
    return StateHandlers(sim.running.ports, audit_of(sim))


@pytest.mark.parametrize("voters", [1, 3])
async def test_a_backup_and_an_export_go_on_and_name_the_agents(
    autojump_clock, monkeypatch, voters
):
    monkeypatch.setattr("muster.agents.handlers.exports.GROUP_BYTES", 1)
    monkeypatch.setattr("muster_protocol.store.paged_table.READ_AHEAD_PAGES", 1)
    async with chat_cluster(voters) as (chat, *nodes):
        await prepare(chat, nodes[0])
        for sim in nodes:
            damage(sim, chat, VICTIM)
        exported = {}

        async def export():
            async for piece in handlers(nodes[-1]).states_export(ClassParams(name="chat"), ME):
                assert exported.setdefault(f"chat/1/{piece.key}", piece) is piece

        with pytest.raises(Refused, match="the export lacks") as refusal:
            await export()
        with pytest.raises(Refused, match="damaged"):
            await backup(nodes[0])
        restored, lacks = await backup(nodes[0], salvage=True)
        lost = lost_in(restored, chat)
        assert list(exported) == [agent for agent in AGENTS if agent not in lost]
        assert all(len(piece.entries) == 4 for piece in exported.values())
        for text in (lacks, str(refusal.value)):
            assert [agent for agent in AGENTS if called_name(agent) in text] == lost


@pytest.mark.parametrize("zeroed", [slice(0, 100), slice(4096, 8192)], ids=["header", "tree"])
async def test_a_backup_and_a_removal_go_on_after_damage_to_sqlite_itself(autojump_clock, zeroed):
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        await chat.do(only, c.Put("key", b"1"))
        await chat.cluster.stop(only)
        only.host.disk.files[database_of(only)].data[zeroed] = bytes(zeroed.stop - zeroed.start)
        await chat.cluster.start(only)
        await trio.sleep(5.0)
        restored, lacks = await backup(only, salvage=True)
        assert "agents of chat" in lacks
        assert restored.entry("key").value == b"1"
        await stored_tasks.remove(only.running.ports, "chat", ())
        await chat.cluster.until(lambda: not registry_of(only).usage.programs)


async def test_a_page_that_another_voter_has_costs_nothing(autojump_clock):
    async with chat_cluster() as (chat, leader, follower, _):
        await prepare(chat, leader)
        damage(follower, chat, VICTIM)
        pieces = handlers(follower).states_export(ClassParams(name="chat"), ME)
        assert [len(piece.entries) async for piece in pieces] == [4] * len(AGENTS)
        damage(leader, chat, VICTIM)
        restored, lacks = await backup(leader, salvage=True)
        assert not lacks
        assert restored.paged.sum == registry_of(follower).paged.sum


@pytest.mark.parametrize("voters", [1, 3])
async def test_a_removal_goes_on_and_names_the_agents(autojump_clock, voters):
    async with chat_cluster(voters) as (chat, *nodes):
        await prepare(chat, nodes[0])
        await chat.do(nodes[0], c.Put(r.STATES + "other", SAVED))
        for sim in nodes:
            damage(sim, chat, VICTIM)
        removed = await stored_tasks.remove(nodes[-1].running.ports, "chat", ())
        assert called_name(VICTIM) in removed.warning
        assert not any(sim.notices("store.pages.hands.over") for sim in nodes)
        chat.acknowledged.clear()
        await chat.cluster.until(lambda: list(registry_of(nodes[0]).usage.programs) == ["other"])
        await chat.fill(nodes[0], 1)
        await chat.check_all_replicas()
        await chat.cluster.power_off(*nodes)
        await chat.cluster.start()
        await chat.check_all_replicas()


async def test_no_page_is_given_up_while_a_voter_that_may_have_it_is_down(autojump_clock):
    async with chat_cluster() as (chat, leader, follower, intact):
        await prepare(chat, leader)
        await chat.cluster.power_off(intact)
        for sim in (leader, follower):
            damage(sim, chat, VICTIM)
        assert "later" in (await stored_tasks.remove(leader.running.ports, "chat", ())).message
        await chat.cluster.start(intact)
        await trio.sleep(30.0)
        await stored_tasks.remove(leader.running.ports, "chat", ())
        assert not registry_of(leader).usage.programs
        assert not any(sim.notices("store.pages.lost") for sim in chat.cluster.nodes)


async def test_no_page_is_given_up_that_a_voter_has_under_another_name(autojump_clock, monkeypatch):
    async def has_no_space(*_):
        raise DiskFull("no space for a snapshot")

    async with chat_cluster() as (chat, leader, follower, intact):
        await prepare(chat, leader)
        monkeypatch.setattr("muster.store.snapshots.Snapshots.replace_state", has_no_space)
        monkeypatch.setattr("muster.store.snapshots.Snapshots.take_if_due", lambda *_: None)
        registry_of(intact).paged.open_bytes_max = 10**6  # so its changed page gets no name
        message = min(chat.acknowledged[VICTIM])
        await chat.do(leader, c.Put(message, message.encode() * 3))
        await trio.sleep(1.0)
        for sim in (leader, follower):
            await voter_of(sim).snapshots.covering(voter_of(sim).applied_index)
            damage(sim, chat, VICTIM)
        await voter_of(leader).pager.salvage.find_all_damage()
        assert voter_of(leader).pager.stored.damaged
        assert await voter_of(leader).pager.salvage.lost_spans() == []


async def test_a_removal_gives_up_no_page_of_a_class_with_a_longer_name(autojump_clock):
    async with chat_cluster(1) as (chat, only):
        for _ in range(40):
            await chat.save(only, "chat-x/1/a")
        await prepare(chat, only)
        damage(only, chat, VICTIM)
        chat.acknowledged["middle"] = set(sorted(chat.acknowledged["chat-x/1/a"])[20:])
        damage(only, chat, "middle")
        await voter_of(only).pager.salvage.find_all_damage()
        removed = await stored_tasks.remove(only.running.ports, "chat", ())
        assert called_name(VICTIM) in removed.warning
        assert "chat-x" not in removed.warning


async def test_an_export_on_a_host_without_a_vote_goes_on(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.agents.stored.transfer.GROUP_BYTES", 1)
    monkeypatch.setattr("muster_protocol.store.tables.SIZED_AGENTS_MAX", 1)
    async with chat_cluster(4, founders=3) as (chat, *nodes), trio.open_nursery() as nursery:
        await prepare(chat, nodes[0])
        (member,) = (sim for sim in nodes if voter_of(sim) is None)
        for sim in filter(voter_of, nodes):
            nursery.start_soon(BackupHandlers(sim.running.ports, audit_of(sim)).serve_members)
            damage(sim, chat, VICTIM)
        exported = []

        async def export():
            async for piece in handlers(member).states_export(ClassParams(name="chat"), ME):
                assert len(piece.entries) == 4
                exported.append(f"chat/1/{piece.key}")

        with pytest.raises(Refused, match="the export lacks") as refusal:
            await export()
        assert exported == [
            agent for agent in AGENTS if called_name(agent) not in str(refusal.value)
        ]
        assert len(exported) >= len(AGENTS) - 3
        nursery.cancel_scope.cancel()


async def test_an_import_replaces_a_damaged_agent(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.agents.stored.transfer.shard_of", lambda _: "1")
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        damage(only, chat, VICTIM)
        piece = AgentPiece(key=VICTIM[-2:], saved=SAVED, entries={"new": b"\1"})
        params = ImportParams(name="chat", pieces=[piece], replace=True)
        assert called_name(VICTIM) in (await handlers(only).states_import(params, ME)).warning
        (entry,) = (await chat.do(only, c.List(r.entries_of(VICTIM)))).entries
        assert entry.value == b"\1"


async def test_an_import_whose_staged_entries_are_lost_is_refused(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.agents.stored.transfer.shard_of", lambda _: "1")
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        chat.acknowledged["staged"] = {"entry-39"}
        entries = {f"{n:02}": f"entry-{n:02}".encode() * 3 for n in range(40)}
        first = AgentPiece(key="new", entries=entries, total_entries=41, total_bytes=1_000)
        params = ImportParams(name="chat", pieces=[first], replace=True)
        revisions = (await handlers(only).states_import(params, ME)).revisions
        for agent in AGENTS:  # displaces the staged pages from memory
            await chat.check(only, agent)
        await voter_of(only).snapshots.covering(voter_of(only).applied_index)
        damage(only, chat, "staged")
        last = AgentPiece(key="new", entries={"40": b"1"}, saved=SAVED)
        params = ImportParams(name="chat", pieces=[last], replace=True, continues=revisions)
        for _ in range(2):
            with pytest.raises(Refused, match=r"the import"):
                await handlers(only).states_import(params, ME)
        assert isinstance(await chat.do(only, c.Get(r.STATES + "chat/1/new")), c.NotFound)


async def test_an_agent_stays_incomplete_if_its_import_loses_a_page(autojump_clock, monkeypatch):
    async with chat_cluster(1) as (chat, only):
        await begin_large_import(chat, only, monkeypatch)
        damage(only, chat, "staged")
        with pytest.raises(Refused, match="new data of chat/new are damaged"):
            await stored_tasks._finish(only.running.ports, "chat", within_s=60.0)
        assert await stored_tasks._finish(only.running.ports, "chat", within_s=60.0)
        state = (await chat.do(only, c.Get(r.STATES + "chat/1/new"))).entry
        assert SAVED_STATES.decode(state.value).code == IMPORTING


async def test_backups_stay_incomplete_until_the_agents_are_repaired(autojump_clock):
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        damage(only, chat, VICTIM)
        _, lacks = await backup(only, salvage=True)
        spans = await voter_of(only).pager.salvage.lost_spans()
        await chat.do(only, c.Abandon((), tuple(spans)))
        restored, still_lacks = await backup(only)
        assert still_lacks == lacks
        for agent in lost_in(restored, chat):
            await chat.do(only, c.Put(r.STATES + agent, SAVED))
        assert not (await backup(only))[1]


async def test_a_rollback_does_not_let_a_damaged_agent_run_again(autojump_clock):
    earlier = r.Program(task=r.Task(agent=r.AgentCode(module="solo")))
    entry = r.entries_of("solo") + "a"
    async with chat_cluster(1) as (chat, only):
        await chat.do(only, c.Put(r.PROGRAMS + "solo", encode(earlier)))
        for key in (r.STATES + "solo", r.BEFORE + "solo", entry):
            await chat.do(only, c.Put(key, SAVED))
        store = AgentStore(lambda operation: chat.do(only, operation))
        assert await tasks.earlier_states(store, "solo", earlier)
        await chat.do(only, c.Abandon((), ((entry, entry + "\0"),)))
        assert "solo" in (await backup(only))[1]
        assert await tasks.earlier_states(store, "solo", earlier) == []


async def begin_large_import(chat, sim, monkeypatch):
    """Leave the task that moves the entries of chat/new. One of them has the value "entry-20"."""

    async def leave_to_the_leader(*_):
        return False

    monkeypatch.setattr("muster.agents.stored.transfer.shard_of", lambda _: "1")
    monkeypatch.setattr("muster.agents.stored.transfer.finish_import", leave_to_the_leader)
    await prepare(chat, sim)
    chat.acknowledged["staged"] = {"entry-20"}
    entries = {f"{n:02}": f"entry-{n:02}".encode() * 3 for n in range(40)}
    revisions = {}
    for piece in (AgentPiece(key="new", entries=entries), AgentPiece(key="new", saved=SAVED)):
        params = ImportParams(name="chat", pieces=[piece], continues=revisions)
        revisions = (await handlers(sim).states_import(params, ME)).revisions
    for agent in AGENTS:  # displaces the staged pages from memory
        await chat.check(sim, agent)
    await voter_of(sim).snapshots.covering(voter_of(sim).applied_index)


@pytest.mark.parametrize("copy", ["backup", "recovery"])
async def test_a_copy_names_the_agent_whose_import_has_lost_a_page(
    autojump_clock, monkeypatch, copy
):
    async with chat_cluster(1) as (chat, only):
        await begin_large_import(chat, only, monkeypatch)
        assert not (await backup(only))[1]
        if copy == "backup":
            damage(only, chat, "staged")
            state, lacks = await backup(only, salvage=True)
            assert "chat/new" in lacks
        else:
            await chat.cluster.stop(only)
            damage(only, chat, "staged")
            stored = read_voter(only.host.disk.mount(), salvages=True)
            state = stored.registry
            assert "chat/1/new" in stored.loss.agents
        task = state.entry(TASKS + "chat")
        (agent,) = stored_agents(state.capture().pages.scan, "chat/1/new", task)
        assert agent.is_incomplete


@pytest.mark.parametrize("steps", [0, 2], ids=["old entries", "moved entries"])
async def test_an_import_fails_if_its_agent_loses_entries_meanwhile(
    autojump_clock, monkeypatch, steps
):
    async def lose_entries(store, name):
        if task := await store.read(TASKS + name):
            for _ in range(steps):
                await staging.move_some(store, task, VICTIM)
            first = r.entries_of(VICTIM)
            lost = min(chat.acknowledged[VICTIM]) if steps == 0 else first + "a"
            await chat.do(only, c.Abandon((), ((first, lost + "\0"),)))
        return await tasks.finish_import(store, name)

    monkeypatch.setattr("muster.agents.stored.transfer.shard_of", lambda _: "1")
    monkeypatch.setattr("muster.agents.stored.transfer.finish_import", lose_entries)
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        first = AgentPiece(key=VICTIM[-2:], entries={"a": b"1", "b": b"2"})
        params = ImportParams(name="chat", pieces=[first], replace=True)
        revisions = (await handlers(only).states_import(params, ME)).revisions
        last = AgentPiece(key=VICTIM[-2:], saved=SAVED)
        params = ImportParams(name="chat", pieces=[last], replace=True, continues=revisions)
        with pytest.raises(Refused, match="repeat the import"):
            await handlers(only).states_import(params, ME)
        state = (await chat.do(only, c.Get(r.STATES + VICTIM))).entry
        assert SAVED_STATES.decode(state.value).code == IMPORTING


async def test_a_refused_save_of_a_lost_agent_costs_no_other_save(autojump_clock, monkeypatch):
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        monkeypatch.setattr("muster.store.snapshots.Snapshots.take_if_due", lambda *_: None)
        assert isinstance(
            await chat.do(only, c.Put(min(chat.acknowledged[VICTIM]), b"", 1)), c.Conflict
        )
        for key in (r.STATES + "other", "key"):
            revision = 0
            for value in (b"1", b"2", b"3"):
                revision = (await chat.do(only, c.Put(key, value, revision))).revision
        await chat.cluster.stop(only)
        damage(only, chat, VICTIM)
        stored = read_voter(only.host.disk.mount(), salvages=True)
        assert stored.registry.entry(r.STATES + "other").value == b"3"
        assert stored.uncertain == ["key"]


async def test_a_recovery_replays_the_log_of_the_other_agents(autojump_clock, monkeypatch):
    async with chat_cluster() as (chat, survivor, *others):
        await prepare(chat, survivor)
        monkeypatch.setattr("muster.store.snapshots.Snapshots.take_if_due", lambda *_: None)
        message = min(chat.acknowledged[VICTIM])
        revision = (await chat.do(survivor, c.Get(message))).entry.revision
        is_unchanged = c.Condition(message, "revision", "=", revision)
        shared = await chat.do(survivor, c.Transaction((is_unchanged,), (c.Put("key", b"1"),)))
        await chat.do(survivor, c.Delete(message, revision))
        last = await chat.do(survivor, c.Put("key", b"2", shared.revision))
        await chat.do(survivor, c.Put("key", b"3", last.revision))
        await chat.cluster.power_off(*others)
        await chat.cluster.stop(survivor)
        damage(survivor, chat, VICTIM)
        files = survivor.host.disk.mount()
        with pytest.raises(PagesDamaged):
            read_voter(files)
        stored = read_voter(files, salvages=True)
        recover(files, stored, SeededEntropy("recovery"), wall=1.8e9)
        await chat.cluster.start(survivor)
        assert (await chat.do(survivor, c.Get("key"))).entry.value == b"3"
        assert lost_in(registry_of(survivor), chat) == stored.loss.agents


async def test_no_page_is_given_up_of_which_a_voter_has_a_part(autojump_clock, monkeypatch):
    monkeypatch.setattr("muster.agents.stored.transfer.shard_of", lambda _: "1")
    async with chat_cluster() as (chat, leader, *others):
        await prepare(chat, leader)
        table = registry_of(leader).paged
        at = table.pages_from(min(chat.acknowledged[VICTIM]), 1)[0].start
        with monkeypatch.context() as larger:  # only the leader merges three pages
            larger.setattr("muster_protocol.store.paged_table.PAGE_BYTES", 7_000)
            names = table.names[at : at + 3]
            table.cache.admit(await voter_of(leader).pager.stored.read(names, is_bulk=True))
            table.merge_small(range(at + 1, at + 3))
            table.settle()
        await prepare(chat, leader)
        for sim in (leader, *others):
            damage(sim, chat, VICTIM)
        narrow = await voter_of(others[0]).pager.salvage.own_damage([("", "\1")])
        assert await voter_of(leader).pager.salvage.own_damage([("", "\1")]) != narrow
        assert await voter_of(leader).pager.salvage.lost_spans() == []

        piece = AgentPiece(key=VICTIM[-2:], saved=SAVED)
        params = ImportParams(name="chat", pieces=[piece], replace=True)
        with trio.fail_after(300.0):  # a voter with less damage has to lead
            while not registry_of(others[0]).entry(LAST_LOSS):
                with contextlib.suppress(Refused, OutcomeUnknown):
                    await handlers(others[0]).states_import(params, ME)
                await trio.sleep(1.0)
        for keys in chat.acknowledged.values():
            keys -= {key for key in keys if any(a <= key < b for a, b in narrow)}
        chat.acknowledged[VICTIM].clear()
        await chat.check_all_replicas()


@pytest.mark.parametrize("has_entries", [False, True])
async def test_a_backup_notes_that_agents_have_vanished(autojump_clock, has_entries):
    async def loss_revision():
        stream = store_requests_of(only).store_backup(BackupParams(), ME)
        slices = [item.slice async for item in stream if item.slice]
        return contents._contents(Registry.restore(slices), Tally()).loss_revision

    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        entries = (r.entries_of(VICTIM), f"{r.ENTRIES}{VICTIM}\1")
        await chat.do(only, c.Abandon((), (entries,)))
        assert await loss_revision() == 0
        agent = AGENTS[9] if has_entries else VICTIM
        spans = ((r.STATES + agent, f"{r.STATES}{agent}\1"),)
        revision = (await chat.do(only, c.Abandon((), spans))).revision
        await chat.do(only, c.Abandon((), (entries,)))
        assert await loss_revision() == (0 if has_entries else revision)


@pytest.mark.parametrize("way", ["abandon", "backup", "recovery"])
async def test_lost_earlier_states_are_named_and_no_rollback_counts_on_them(autojump_clock, way):
    async with chat_cluster(1) as (chat, only):
        for name, is_keyed in (("solo", False), ("chat", True)):
            task = r.Task(agent=r.AgentCode(module=name, keyed=is_keyed))
            for prefix in (r.PROGRAMS, r.UNDO):
                await chat.do(only, c.Put(prefix + name, encode(r.Program(task=task))))
        await chat.do(only, c.Put(r.STATES + "solo", SAVED))
        await chat.do(only, c.Put(r.BEFORE + "solo", b"earlier" * 3))
        await prepare(chat, only)
        chat.acknowledged["copy"] = {"earlier"}
        if way == "recovery":
            await chat.cluster.stop(only)
        damage(only, chat, "copy")
        if way == "abandon":
            await chat.do(only, c.Abandon((), tuple(await lost_spans_of(only))))
            state, text = registry_of(only), await loss_since(only.running.ports, 0)
        elif way == "backup":
            state, text = await backup(only, salvage=True)
        else:
            stored = read_voter(only.host.disk.mount(), salvages=True)
            state, text = stored.registry, described(stored.loss)
        assert "the states for a rollback of solo are damaged" in text
        assert state.entry(r.WITHDRAWN + "solo").value == encode(r.Program(task=task).version)
        assert not state.entry(r.WITHDRAWN + "chat"), "it keeps its newest states anyway"


async def lost_spans_of(sim):
    await voter_of(sim).pager.salvage.find_all_damage()
    return await voter_of(sim).pager.salvage.lost_spans()


@pytest.mark.parametrize("way", ["import", "large import", "reset", "expiry", "new class"])
async def test_a_recovery_marks_no_agent_that_was_replaced_since(autojump_clock, monkeypatch, way):
    monkeypatch.setattr("muster.agents.stored.transfer.shard_of", lambda _: "1")
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        monkeypatch.setattr("muster.store.snapshots.Snapshots.take_if_due", lambda *_: None)
        key = r.STATES + VICTIM
        if way == "new class":
            program = registry_of(only).entry(r.PROGRAMS + "chat")
            await stored_tasks.remove(only.running.ports, "chat", ())
            await chat.do(only, c.Put(program.key, program.value))
        elif way in ("reset", "expiry"):
            blank = c.Put(key, encode(SavedState(1, "one", b"")))
            deletes = map(c.Delete, sorted(chat.acknowledged[VICTIM]))
            changes = (blank if way == "reset" else c.Delete(key), *deletes)
            await chat.do(only, c.Transaction((), changes))
        else:
            pieces = [AgentPiece(key=VICTIM[-2:], entries={"a": b"1"})] * (way != "import")
            revisions = {}
            for piece in (*pieces, AgentPiece(key=VICTIM[-2:], saved=SAVED, entries={"b": b"2"})):
                params = ImportParams(
                    name="chat", pieces=[piece], replace=True, continues=revisions
                )
                revisions = (await handlers(only).states_import(params, ME)).revisions
        before = await chat.do(only, c.Get(key))
        await chat.cluster.stop(only)
        damage(only, chat, VICTIM)
        stored = read_voter(only.host.disk.mount(), salvages=True)
        assert VICTIM not in stored.loss.agents
        assert bool(stored.loss) == (way != "new class"), "its neighbour is still damaged"
        after = stored.registry.paged.loading(lambda: stored.registry.entry(key))
        assert (after and after.value) == (
            before.entry.value if isinstance(before, c.Done) else None
        )


async def test_the_list_of_agents_shows_the_problem_of_incomplete_ones(autojump_clock):
    async with chat_cluster(1) as (chat, only):
        await prepare(chat, only)
        await chat.do(only, c.Abandon((), ((r.entries_of(VICTIM), f"{r.ENTRIES}{VICTIM}\1"),)))
        await chat.do(only, c.Put(r.STATES + AGENTS[9], BLANK))
        rows = (await handlers(only).programs_agents(AgentsParams(name="chat"), ME)).agents
        broken = [row for row in rows if row.trouble]
        assert [row.key for row in broken] == [VICTIM[-2:], "09"]
        assert all(row.is_incomplete and not row.is_outdated for row in broken)
