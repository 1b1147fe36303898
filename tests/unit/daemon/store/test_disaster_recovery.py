"""Found a new cluster from the state of a lost one or from a backup, also after a crash."""

from __future__ import annotations

import contextlib
import errno
import random
import tempfile
from typing import cast

import pytest

from muster.base.files import Files, write_atomically
from muster.base.world import SeededEntropy, SystemEntropy
from muster.store.disaster_recovery import (
    StoredVoter,
    read_voter,
    recover,
    restore,
)
from muster.store.disk.backups import Backup, BackupFileHeader
from muster.store.disk.recovery import create_journal, open_journal
from muster.store.disk.state_replacement import (
    CLUSTER_NAME,
    FOUNDING_NAME,
    WITNESS_NAME,
    finish_replacement,
    read_ancestors,
    read_cluster,
    rejoin,
)
from muster.store.disk.superblock import (
    SUPERBLOCK_NAME,
    SnapshotStore,
    Superblock,
    read_superblock,
    write_superblock,
)
from muster.store.raft.core import Propose, RaftCore
from muster.store.raft.engine import FIRST_ENTRY
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.raft import Configuration, Reconfiguration, Voter
from muster_protocol.effects import DeadlineReached
from muster_protocol.errors import StorageCorrupt, StorageError
from muster_protocol.store.bootstrap import RECORD_NAME
from muster_protocol.store.commands import Batch, Command, Done, Get, Put
from muster_protocol.store.raft.events import LogDurable, Role
from muster_protocol.store.raft.translation import call_of, configuration_of
from muster_protocol.store.registry import Registry
from muster_protocol.types import ClusterId, NodeId
from muster_simulator.machines.disk import SimDisk, SimFiles
from testkit.crash_states import Directory, Recorder, content_of, crash_states, disk_with

ME, OTHER, THIRD = "a" * 32, "d" * 32, "f" * 32
WALL = 1.8e9
FIRST = 1_800_000_000_000_000
"""The first revision of a cluster that begins at `WALL`."""
OLD, NEW = ClusterId("b" * 32), ClusterId("9" * 32)
BLOCK = Superblock(2, ME, OLD, "c" * 16, b"k" * 16)
VOTERS = (Voter(ME, "c" * 16), Voter(OTHER, "e" * 16), Voter(THIRD, "0" * 16))
CONFIGURATION = Configuration(VOTERS, barred=("1" * 32,))


def put(number: int) -> bytes:
    command = Command(f"{number:032x}", 1, 0, 0.0, Put(f"key{number}", b"value %d" % number))
    return call_of(encode(Batch("origin", number, (command,))))


def a_voter(files: Files, *, entries: int = 12, snapshot_at: int = 0) -> None:
    """A founded voter in term 3, with so many changes in its log."""
    journal = create_journal(files, BLOCK, CONFIGURATION, FIRST_ENTRY)
    journal.setCurrentTerm(3, OTHER)
    registry = Registry()
    for index in range(2, 2 + entries):
        journal.add(put(index), index, 3)
    work = journal.begin_commit()
    assert work is not None
    work()
    journal.end_commit()
    write_superblock(files, BLOCK)
    handle = files.append(FOUNDING_NAME)
    handle.write(b"a promise")
    handle.sync()
    handle.close()
    files.sync_directory()
    if snapshot_at:
        for index in range(2, snapshot_at + 1):
            command = Command(f"{index:032x}", 1, 0, 0.0, Put(f"key{index}", b"value %d" % index))
            registry.apply(command)
        previous, last = journal.entry_at(snapshot_at - 1), journal.entry_at(snapshot_at)
        SnapshotStore(files).write(
            registry.capture().slices(),
            previous=previous,
            last=last,
            configuration=CONFIGURATION,
        )
    journal.close()


def found_on(files: Files) -> StoredVoter:
    found = read_voter(files)
    assert found is not None
    return found


def recovered(files: Files) -> Superblock:
    return recover(files, found_on(files), SeededEntropy("recovering"), wall=WALL)


@pytest.mark.parametrize("snapshot_at", [0, 3, 7, 13])
def test_a_survey_is_of_all_that_is_on_the_disk_and_changes_nothing(snapshot_at: int) -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=snapshot_at)
    before = content_of(files)
    survey = found_on(files).survey("web1")
    assert content_of(files) == before
    assert (survey.node, survey.cluster, survey.generation) == (ME, OLD, "c" * 16)
    assert (survey.term, survey.last_term, survey.last_index) == (3, 3, 13)
    assert survey.committed_index == max(1, snapshot_at)
    assert (survey.revision, survey.keys) == (12, 12)
    assert survey.voters == VOTERS


@pytest.mark.parametrize("snapshot_at", [0, 7, 13])
def test_the_recovered_node_is_the_only_voter_and_has_the_whole_state(snapshot_at: int) -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=snapshot_at)
    block = recovered(files)
    assert read_superblock(files) == block
    assert block.cluster != OLD
    assert block.generation != BLOCK.generation
    found = found_on(files)
    journal = found.journal
    assert (journal.first_index, journal.last_index, journal.commit_index) == (13, 14, 14)
    assert (journal.current_term, journal.getVotedForNodeId()) == (4, ME)
    assert journal.configuration == Configuration(
        (Voter(ME, block.generation),), index=14, size=3, barred=("1" * 32,)
    )
    assert configuration_of(journal.entry_at(14).command) == journal.configuration
    for index in range(2, 14):
        result = found.registry.read(Get(f"key{index}"))
        assert isinstance(result, Done)
        assert result.entry is not None
        assert result.entry.value == b"value %d" % index
    assert found.registry.revision == FIRST
    assert read_ancestors(files) == (OLD,)


def test_a_log_that_had_only_begun_is_begun_elsewhere() -> None:
    """Else its entries would fit the journal of who joins, which would never get the snapshot, and
    with it the revision from which the others count on."""
    files = disk_with({}).mount()
    a_voter(files, entries=0)
    recovered(files)
    journal = found_on(files).journal
    assert journal.first_index > FIRST_ENTRY[1]
    assert configuration_of(journal.entry_at(journal.last_index).command) == journal.configuration


def test_a_request_that_was_carried_out_before_is_not_carried_out_again() -> None:
    files = disk_with({}).mount()
    a_voter(files)
    recovered(files)
    registry = found_on(files).registry
    again = Command(f"{5:032x}", 1, 0, 0.0, Put("key5", b"value 5"))
    result = registry.apply(again)
    assert isinstance(result, Done)
    assert result.repeated
    assert registry.revision == FIRST


def test_an_expected_revision_of_the_lost_history_hits_nothing() -> None:
    """The dead had made revision 13 for this key; the next one here is another."""
    files = disk_with({}).mount()
    a_voter(files)
    recovered(files)
    registry = found_on(files).registry
    fresh = registry.apply(Command("5" * 32, 1, 0, 0.0, Put("key5", b"new")))
    assert fresh.revision == FIRST + 1
    lost = registry.apply(Command("6" * 32, 1, 0, 0.0, Put("key5", b"x", expected=13)))
    assert type(lost).__name__ == "Conflict"


def test_a_voter_starts_behind_its_snapshot_without_a_place_for_temporary_files(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A full /tmp kept a voter from starting whose own disk was well."""
    monkeypatch.setattr(tempfile, "tempdir", "/dev/null")
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    newest = SnapshotStore(files).newest()
    assert newest is not None
    journal, _ = open_journal(files, BLOCK, newest)
    rng = random.Random(1)
    core = RaftCore(me=NodeId(ME), journal=journal, rng=rng, now=0.0, apply=lambda *_: None)
    assert core.applied_index == 7
    assert journal.last_index == 13


def test_the_recovered_voter_leads_alone_and_commits() -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    block = recovered(files)
    newest = SnapshotStore(files).newest()
    assert newest is not None
    journal, torn = open_journal(files, block, newest)
    assert torn == 0
    applied: list[int] = []
    core = RaftCore(
        me=NodeId(ME),
        journal=journal,
        rng=random.Random(1),
        now=0.0,
        apply=lambda _, index: applied.append(index),
    )
    for _ in range(50):
        assert core.deadline is not None
        now = max(core.deadline, 0.0)
        core.handle(DeadlineReached(), now=now)
        work = journal.begin_commit()
        if work is not None:
            work()
            journal.end_commit()
            core.handle(LogDurable(journal.durable_lsn, journal.durable_index), now=now)
        if core.role is Role.LEADER and journal.commit_index == journal.last_index > 14:
            break
    assert core.role is Role.LEADER
    assert journal.current_term > 4
    core.handle(Propose(encode(Batch("origin", 99, ()))), now=now)
    assert journal.last_index == 16
    assert applied == []
    journal.close()


def test_the_new_state_goes_on_in_segments_of_its_own_and_starts_again() -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    block = recovered(files)
    newest = SnapshotStore(files).newest()
    assert newest is not None
    for start in range(3):
        journal, _ = open_journal(files, block, newest)
        assert journal.last_index == 14 + start
        journal.setCurrentTerm(5 + start, ME)
        journal.add(put(100 + start), 15 + start, 5 + start)
        work = journal.begin_commit()
        assert work is not None
        work()
        journal.end_commit()
        journal.close()
    live = [name for name in files.names() if name.startswith("journal-")]
    assert live == ["journal-00000002.img", "journal-00000003.seg"]
    assert found_on(files).registry.revision == FIRST + 3


@pytest.mark.parametrize("data", [b"", b"x", b"\xa6" * 40])
def test_ancestors_that_cannot_be_read_are_named(data: bytes) -> None:
    files = disk_with({"ancestors": data}).mount()
    with pytest.raises(StorageCorrupt, match="ancestors"):
        read_ancestors(files)


def test_a_recovery_that_failed_leaves_nothing_behind() -> None:
    disk = disk_with({})
    files = disk.mount()
    a_voter(files)
    before = content_of(files)
    disk.fail("replace", name="superblock")
    with pytest.raises(StorageError):
        recovered(files)
    assert not [name for name in files.names() if ".life-" in name or name.startswith("aside-")]
    finish_replacement(files)
    assert content_of(files) == before


def test_a_start_removes_what_was_being_written_when_the_process_ended() -> None:
    """A kill leaves hundreds of megabytes of a snapshot, which can keep a small disk full."""
    unfinished = ("snapshot.incoming", "journal-00000007.img.tmp", "events-1.tmp", "cluster.tmp")
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    block = recovered(files)
    write_atomically(files, ".backup.0a1b2c3d.tmp", b"somebody writes it now")
    before = content_of(files)
    for name in unfinished:
        with contextlib.closing(files.append(name)) as rest:
            rest.write(b"half")
    assert finish_replacement(files) == block
    assert content_of(files) == before


def test_what_was_before_is_aside_and_can_be_put_back() -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    before = content_of(files)
    block = recovered(files)
    prefix = f"aside-{block.generation}."
    assert {n.removeprefix(prefix) for n in files.names() if n.startswith(prefix)} == set(before)
    for name in files.names():
        if not name.startswith(prefix):
            files.remove(name)
    for name in files.names():
        files.rename(name, name.removeprefix(prefix))
    assert content_of(files) == before
    assert found_on(files).survey("web1").last_index == 13


def test_a_second_recovery_remembers_both_clusters() -> None:
    files = disk_with({}).mount()
    a_voter(files)
    first = recovered(files)
    second = recover(files, found_on(files), SeededEntropy("once more"), wall=WALL)
    assert read_ancestors(files) == (OLD, first.cluster)
    assert found_on(files).journal.configuration.voters == (Voter(ME, second.generation),)
    assert found_on(files).registry.revision > FIRST


def test_the_founding_record_is_the_one_of_the_consistency_component() -> None:
    assert f"consistency.{RECORD_NAME}.rec" == FOUNDING_NAME


def test_an_electorate_in_the_log_that_was_never_committed_is_replaced() -> None:
    files = disk_with({}).mount()
    a_voter(files)
    journal, _ = open_journal(files, BLOCK, None)
    wanted = Configuration(VOTERS[:2], index=14)
    journal.add(call_of(encode(Reconfiguration(wanted))), 14, 3)
    work = journal.begin_commit()
    assert work is not None
    work()
    journal.close()
    assert found_on(files).survey("web1").voters == VOTERS[:2]
    block = recovered(files)
    assert found_on(files).journal.configuration.voters == (Voter(ME, block.generation),)


# --- crashes --------------------------------------------------------------------------------------


def what_a_start_finds(directory: Directory) -> tuple[str, int, int, tuple[Voter, ...], int]:
    """With the code of a start. Errors: StorageCorrupt."""
    files = disk_with(directory).mount()
    block = finish_replacement(files)
    assert block is not None
    newest = SnapshotStore(files).newest()
    journal, _ = open_journal(files, block, newest)
    journal.close()
    voter = found_on(files)
    again = content_of(files)
    assert found_on(disk_with(again).mount()).survey("") == voter.survey("")
    assert not any(".life-" in name for name in files.names())
    survey = voter.survey("")
    return survey.cluster, survey.last_index, survey.revision, survey.voters, survey.keys


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_at", [0, 7])
def test_every_crash_of_a_recovery_leaves_the_old_state_or_the_new_one(snapshot_at: int) -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=snapshot_at)
    initial = content_of(files)
    recorder = Recorder(files)
    block = recovered(cast("SimFiles", recorder))
    old = (OLD, 13, 12, VOTERS, 12)
    new = (block.cluster, 14, FIRST, (Voter(ME, block.generation),), 12)
    seen = []
    for done, state in crash_states(initial, recorder.operations):
        found = what_a_start_finds(state)
        assert found in (old, new), f"after {done} of {len(recorder.operations)} operations"
        seen.append(found == new)
    assert len(seen) > 60
    assert not seen[0]
    assert seen[-1]
    print(f"\n{len(recorder.operations)} operations, {len(seen)} states, {sum(seen)} new")


@pytest.mark.slow
def test_a_crash_while_a_recovery_is_finished_loses_nothing_either() -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    initial = content_of(files)
    recorder = Recorder(files)
    block = recovered(cast("SimFiles", recorder))
    states = 0
    for _, state in crash_states(initial, recorder.operations):
        second = Recorder(disk_with(state).mount())
        begun = read_superblock(cast("SimFiles", second))
        if begun != block:
            continue
        finish_replacement(cast("SimFiles", second))
        for _, again in crash_states(state, second.operations):
            states += 1
            assert what_a_start_finds(again)[:2] == (block.cluster, 14)
    assert states > 100


@pytest.mark.slow
def test_a_superblock_that_is_replaced_too_early_is_found() -> None:
    """The control: what is staged is not synced first."""
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    initial = content_of(files)
    recorder = Recorder(files)
    recorder.is_skipped = lambda kind, name: kind == "sync" and name.endswith("img.tmp")
    recovered(cast("SimFiles", recorder))
    wrong = 0
    for _, state in crash_states(initial, recorder.operations):
        try:
            what_a_start_finds(state)
        except StorageCorrupt:
            wrong += 1
    assert wrong


# --- rejoining ------------------------------------------------------------------------------------


def test_who_rejoins_has_no_seat_nothing_to_found_and_all_its_files_aside() -> None:
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    before = content_of(files)
    rejoin(files, NEW, token="7" * 16, old=OLD)
    assert read_superblock(files) is None
    assert files.read(CLUSTER_NAME) == NEW.encode()
    assert files.read(FOUNDING_NAME) is None
    assert read_ancestors(files) == (OLD,)
    aside = {name.removeprefix(f"aside-{'7' * 16}."): files.read(name) for name in files.names()}
    assert {name: aside[name] for name in before} == before
    create_journal(files, BLOCK, CONFIGURATION, FIRST_ENTRY)  # it may get a seat


def test_every_crash_of_a_rejoin_leaves_the_old_state_or_a_member_without_a_rest_of_it() -> None:
    """A snapshot that was left would be taken for the one of the next journal."""
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    initial = content_of(files)
    recorder = Recorder(files)
    rejoin(cast("SimFiles", recorder), NEW, token="7" * 16, old=OLD)
    seen = {"old": 0, "new": 0}
    for done, state in crash_states(initial, recorder.operations):
        left = disk_with(state).mount()
        if finish_replacement(left) is not None:
            assert found_on(left).survey("").last_index == 13, f"after {done} operations"
            seen["old"] += 1
            continue
        seen["new"] += 1
        assert read_cluster(left) == NEW, f"after {done} operations"
        rest = [name for name in left.names() if not name.startswith("aside-")]
        assert set(rest) <= {"ancestors", CLUSTER_NAME}, f"after {done} operations"
        create_journal(left, BLOCK, CONFIGURATION, FIRST_ENTRY)  # it may get a seat
    assert min(seen.values()) > 0, seen


@pytest.mark.parametrize("next_life", ["rejoin", "restore"])
def test_what_follows_an_interrupted_recovery_puts_its_state_aside_and_deletes_nothing(
    next_life: str,
) -> None:
    """What the recovered life begins with may still have the names of what is only staged."""
    files = disk_with({}).mount()
    a_voter(files, snapshot_at=7)
    initial = content_of(files)
    recorder = Recorder(files)
    block = recovered(cast("SimFiles", recorder))
    live = {name: data for name, data in content_of(files).items() if name != "ancestors"}
    backup = a_backup(files)
    states = 0
    for done, state in crash_states(initial, recorder.operations):
        left = disk_with(state).mount()
        if read_superblock(left) != block:
            continue
        states += 1
        if next_life == "rejoin":
            rejoin(left, NEW, token="8" * 16, old=ClusterId(block.cluster))
        else:
            restore(left, NodeId(ME), backup, SeededEntropy("restoring"), wall=WALL)
        kept = [data for name, data in content_of(left).items() if name.startswith("aside-")]
        missing = [name for name, data in live.items() if data not in kept]
        assert missing == [], f"after {done} operations"
    assert states > 10


def a_backup(files: SimFiles) -> Backup:
    registry = found_on(files).registry
    header = BackupFileHeader(1, OLD, "lab", "web1", "1.0", 0.0, registry.revision, 1, 3)
    return Backup(header, tuple(registry.capture().slices()), "", 0)


def test_revisions_rise_when_a_backup_is_restored_twice_on_empty_hosts() -> None:
    files = disk_with({}).mount()
    a_voter(files)
    first, second = (
        restore(disk_with({}).mount(), NodeId(ME), a_backup(files), SystemEntropy(), wall=wall)[1]
        for wall in (WALL, WALL + 1)
    )
    assert second > first + 100_000, "more changes than a cluster makes in a second"


def test_revisions_rise_when_two_copies_of_a_survivor_are_recovered() -> None:
    revisions = []
    for wall in (WALL, WALL + 1):
        files = disk_with({}).mount()
        a_voter(files)
        recover(files, found_on(files), SystemEntropy(), wall=wall)
        revisions.append(found_on(files).registry.revision)
    assert revisions[1] > revisions[0] + 100_000


def test_a_restore_continues_above_the_former_state_although_the_clock_went_back() -> None:
    files = disk_with({}).mount()
    a_voter(files)
    backup = a_backup(files)
    first, second, third = (
        restore(files, NodeId(ME), backup, SystemEntropy(), wall=wall)[1]
        for wall in (WALL, WALL - 3e7, WALL + 1)
    )
    assert first + 10**9 < second < third - 10**9


@pytest.mark.parametrize("data", [b"", b"ABCDE\n", b"\xff" * 32, b"a" * 31])
def test_a_cluster_that_cannot_be_read_is_named(data: bytes) -> None:
    files = disk_with({CLUSTER_NAME: data}).mount()
    with pytest.raises(StorageCorrupt, match=r"cluster: not a cluster's id\. Delete the file"):
        read_cluster(files)


def test_a_rejoin_that_cannot_be_read_is_named() -> None:
    files = disk_with({"rejoining": b"x"}).mount()
    with pytest.raises(StorageCorrupt, match="rejoining"):
        finish_replacement(files)


def an_empty_backup() -> Backup:
    registry = Registry()
    header = BackupFileHeader(1, "c" * 32, "lab", "n1", "0.2.0", 1.5, registry.revision, 0, 3)
    return Backup(header, tuple(registry.capture().slices()), "", 0)


def a_witness() -> SimDisk:
    disk = SimDisk(random.Random(1))
    write_atomically(disk.mount(), WITNESS_NAME, b"promises")
    disk.unmount()
    return disk


@pytest.mark.parametrize(
    ("action", "name"),
    [("write", None), ("write", SUPERBLOCK_NAME + ".tmp"), ("replace", SUPERBLOCK_NAME)],
)
def test_a_restore_without_space_leaves_what_was_there(action: str, name: str | None) -> None:
    disk = a_witness()
    files = disk.mount()
    disk.fail(action, errno.ENOSPC, name=name)
    with pytest.raises(StorageError):
        restore(files, NodeId(ME), an_empty_backup(), SystemEntropy(), wall=WALL)
    assert read_superblock(files) is None
    left = [each for each in files.names() if not each.endswith(".tmp")]
    assert left == [WITNESS_NAME]
    restore(files, NodeId(ME), an_empty_backup(), SystemEntropy(), wall=WALL)
    assert not [each for each in files.names() if ".life-" in each or each.endswith(".tmp")]


def test_what_was_promised_as_a_witness_is_put_aside_with_the_new_state() -> None:
    files = a_witness().mount()
    new, _ = restore(files, NodeId(ME), an_empty_backup(), SystemEntropy(), wall=WALL)
    assert read_superblock(files) == new
    assert WITNESS_NAME not in files.names()
    assert [each for each in files.names() if each.endswith(WITNESS_NAME)], "put aside, not removed"
