"""Restorable times, judged by a model that replays the WAL of random histories, file by file."""

import random

import pytest
from msgspec.structs import replace

from muster_protocol.programs.postgres import coverage as c
from muster_protocol.programs.postgres.archives import DAY_S, Archive, Span
from muster_protocol.programs.postgres.supervision.archiving import Archiving, Role, queue_limit

SIZE = 16 * 2**20


def name(timeline, number):
    return f"{timeline:08X}{number >> 8:08X}{number & 255:08X}"


def backup(first, last=None, *, timeline=1, at=None, is_full=True, **notes):
    """Segment N is written in the seconds from 10 N on."""
    last = first if last is None else last
    ended = last * 10 + 10 if at is None else at
    ends = {"first": name(timeline, first), "last": name(timeline, last)}
    times = {"began": ended - 1, "ended": ended}
    return c.Backup(label=str(first), is_full=is_full, notes=c.Notes(**notes), **ends, **times)


def inventory(numbers, *backups, stanza="own"):
    files = frozenset(name(1, each) for each in numbers)
    return c.Inventory(stanza=stanza, backups=backups, files=files)


class Life:
    """A primary writes, fails over, and loses files. Old primaries archive abandoned WAL."""

    def __init__(self, seed):
        rng = random.Random(seed)
        self.needed, self.commits = {}, {}
        files, backups, lines = set(), [], []
        timeline = 1
        for number in range(250, 250 + rng.randrange(2, 40)):
            while rng.random() < 0.15:
                files |= {name(timeline, number), name(timeline, number + 1)}
                backups += [backup(number, timeline=timeline)] * (rng.random() < 0.3)
                high, low = divmod(number * SIZE + rng.choice([0, 4096]), 2**32)
                lines.append(f"{timeline}\t{high:X}/{low:X}\tno recovery target specified\n")
                timeline += rng.choice([1, 2])
            self.needed[number] = name(timeline, number)
            files |= {self.needed[number]} if rng.random() < 0.9 else set()
            offsets = sorted(rng.sample(range(1, 99), rng.choice([0, 0, 1, 4])))
            self.commits[number] = [(number * SIZE + x, number * 10 + x / 10) for x in offsets]
            backups += [backup(number, timeline=timeline)] * (rng.random() < 0.15)
        history = c.History.parse(timeline, "\n".join(lines))
        self.inventory = c.Inventory(
            stanza="own", backups=tuple(backups), files=frozenset(files), history=history
        )

    def replayable(self, base):
        number = c.number_of(base.last)
        if base.last != self.needed[number] or base.last not in self.inventory.files:
            return None
        commits = []
        while self.needed.get(number := number + 1) in self.inventory.files:
            commits += self.commits[number]
        return commits

    def last_commit(self, chain):
        found = filter(None, map(self.commits.get, chain.segments_backwards()))
        return next(found, [(0, 0.0)])[-1][1]


@pytest.mark.parametrize("seed", range(0, 300, 100))
def test_exactly_the_times_that_are_shown_can_be_restored(seed):
    planned = 0
    for life in map(Life, range(seed, seed + 100)):
        chains = c.cover(life.inventory).chains
        spans = c.spans_of(chains, life.last_commit)
        reaches = {x.ended: y for x in life.inventory.backups if (y := life.replayable(x))}
        for at in range(2490, 2920, 3):
            is_shown = any(each.since <= at <= each.until for each in spans)
            if any(ended <= at <= commits[-1][1] for ended, commits in reaches.items()):
                assert is_shown
            if not is_shown:
                with pytest.raises(c.NotRestorable):
                    c.plan(chains, at, life.last_commit)
                continue
            plan = c.plan(chains, at, life.last_commit)
            commits = life.replayable(plan.backup)
            assert plan.backup.ended <= at
            end = (plan.chain.last + 1) * SIZE
            stop = c.stop_position(plan, life.commits.get, wall=9999) if plan.has_target else end
            wanted = [each for each in commits if each[1] <= at]
            assert [each for each in commits if each[0] < stop] == wanted
            if plan.has_target and wanted:  # nothing of the next transaction, such as a DROP
                assert stop == wanted[-1][0] + 1
            planned += 1
    assert planned > 1000


def test_segments_that_wait_are_no_gap_but_dropped_ones_are():
    stored = inventory([1, 2, 3], backup(1))
    waiting = c.cover(stored, c.Head(name(1, 6), frozenset({name(1, 4), name(1, 5)})))
    assert (waiting.gaps, waiting.chains[0].is_open) == ((), True)
    dropped = c.cover(stored, c.Head(name(1, 7), frozenset({name(1, 6)})))
    assert (dropped.gaps, dropped.chains[0].is_open) == ((name(1, 5),), False)
    assert dropped.missing == (name(1, 4), name(1, 5))


def test_a_gap_starts_one_backup_and_is_a_problem_until_the_next():
    gaps = (name(1, 2),)
    backups = [backup(1), backup(4, gaps=gaps), backup(5, gaps=gaps)]
    states = [c.cover(inventory([1, 3, 4, 5], *backups[:count])) for count in (1, 2, 3)]
    assert [each.next_backup(Archive(), wall=99) for each in states] == ["diff", "", ""]
    assert [bool(each.recent_gaps) for each in states] == [True, True, False]


def test_backups_follow_the_interval_and_each_request():
    state = c.cover(inventory([1], backup(1, at=0)))
    days = {day: state.next_backup(Archive(), wall=day * DAY_S) for day in (0.9, 1, 7, -2)}
    assert days == {0.9: "", 1: "diff", 7: "full", -2: "diff"}
    assert state.next_backup(Archive(keep_days=1), wall=DAY_S) == "full"
    assert state.next_backup(Archive(request="new"), wall=1) == "diff"
    assert c.Coverage().next_backup(Archive(), wall=1) == "full"


def test_the_repository_alone_leaves_a_doubt_only_if_two_databases_have_used_it():
    def stanza(own, *times, after=()):
        backups = (backup(1, at=each, archive=Archive(stanzas=(*after, own))) for each in times)
        return inventory([1], *backups, stanza=own)

    def heads(*inventories):
        return [each.stanza for each in c.heads(inventories, lambda _: 0.0)]

    live = stanza("live", 10, 30)
    assert heads(live, stanza("restored", 40, after=["live"])) == ["restored"]
    assert heads(live, stanza("rehearsal", 20, 40, after=["live"])) == ["live", "rehearsal"]
    assert heads(live, stanza("unrelated", 40)) == ["live", "unrelated"]
    assert heads(live, stanza("without-backups")) == ["live"]


def test_a_former_generation_expires_once_its_successor_covers_the_retention():
    own = c.cover(inventory([1], backup(1, at=10 * DAY_S)))
    former = inventory([1], backup(1, at=DAY_S), stanza="former")

    def expired(other, day, last_commit=0.0):
        return c.expired(own, [other], Archive(), lambda _: last_commit, wall=day * DAY_S)

    assert [expired(former, day) for day in (16, 18)] == [[], ["former"]]
    assert not expired(former, 99, last_commit=11 * DAY_S), "its servers have gone on"
    longer = replace(former, backups=(backup(1, at=DAY_S, archive=Archive(keep_days=90)),))
    assert not expired(longer, 18)


def test_a_copy_never_restores_what_its_original_has_written_since():
    original = inventory([1, 2], backup(1, at=100), stanza="original")
    copy = inventory([1, 2], backup(1, at=700, born=500), stanza="copy")
    chains = c.chains_of([original, copy])

    def last_commit(chain):
        return 1000 if chain.inventory is original else 800

    assert c.spans_of(chains, last_commit) == [Span(100, 500), Span(700, 800)]
    for at in (600, 900):
        with pytest.raises(c.NotRestorable):
            c.plan(chains, at, last_commit)


def test_a_backup_without_a_later_commit_promises_no_time():
    """The commits of its last second may be in a segment that never arrived."""
    chains = c.chains_of([inventory([1, 2], backup(1, at=100))])
    assert not c.spans_of(chains, lambda _: 0.0)
    with pytest.raises(c.NotRestorable):
        c.plan(chains, 100, lambda _: 0.0)
    assert c.plan(chains, None, lambda _: 0.0).wall == 100


def test_only_a_failover_excuses_missing_segments():
    state = Archiving(Archive())
    for now, timeline, is_reported in ((0, 2, False), (200, 3, False), (400, 3, True)):
        assert state.needs_check(Role(timeline, is_on=True), now)
        state.on_repair(now)
        state.on_check(c.Coverage(), now, wall=0)
        assert state.report.has_lost_wal == is_reported


def test_a_failed_backup_is_repeated_later_and_none_begins_while_wal_is_stuck():
    state = Archiving(Archive())
    state.needs_check(Role(2, is_on=True, is_stuck=True), 0)
    state.on_check(c.Coverage(), 0, wall=0)
    assert not state.begin_backup(0, wall=0)
    state.needs_check(Role(2, is_on=True), 1)
    assert [state.begin_backup(1, wall=0) for _ in range(2)] == ["full", ""]
    state.on_backup("no space", 2)
    assert state.report.backup_error == "no space"
    assert [state.begin_backup(now, wall=0) for now in (300, 700)] == ["", "full"]


def test_waiting_wal_never_takes_more_than_a_quarter_of_the_free_space():
    assert {queue_limit(400 * SIZE - count * SIZE, count) for count in range(99)} == {100}


def test_damaged_pages_and_a_backup_that_never_ends_are_reported():
    state = Archiving(Archive(request="new"))
    state.needs_check(Role(2, is_on=True), 0)
    state.on_check(c.Coverage(backups=(replace(backup(1), has_damaged_pages=True),)), 0, wall=99)
    assert "checksums" in state.report.backup_error
    assert state.begin_backup(0, wall=99)
    for days, error in ((2, ""), (4, "it does not end")):
        state.on_check(c.Coverage(backups=(backup(1),)), 0, wall=days * DAY_S)
        assert state.report.backup_error == error


@pytest.mark.parametrize("step_s", [-DAY_S, DAY_S], ids=["back", "forward"])
def test_commits_from_a_wrong_clock_do_not_move_the_target(step_s):
    """The clock was wrong during two segments, wherever the search happens to look."""
    chain = c.cover(inventory(range(1, 20), backup(1))).chains[0]
    for wrong in range(2, 17):
        walls = {x: x * 10 + step_s * (x - wrong in (0, 1)) for x in range(2, 20)}
        commits = {x: [(x * SIZE + 8, wall)] for x, wall in walls.items()}
        for number in (x for x in range(2, 19) if x - wrong not in (0, 1)):
            plan = c.Plan(chain, chain.backups[0], number * 10 + 5, has_target=True)
            assert c.stop_position(plan, commits.get, wall=500) == number * SIZE + 9
