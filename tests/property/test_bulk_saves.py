"""Bulk saves, from an action's changes to the store's keys. The model is a plain dictionary."""

import random

import pytest

from muster_protocol.agents.entries import BULK_BYTES_MAX, BULK_MAX, CHANGES_MAX, Entries, TooLarge
from muster_protocol.agents.link import SaveState
from muster_protocol.agents.state import SaveSessions, transaction_groups
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError
from muster_protocol.limits import LOG_ENTRY_BYTES_MAX, VALUE_BYTES_MAX
from muster_protocol.programs.records import entries_of
from muster_protocol.store import commands
from muster_protocol.store.registry import Registry

AGENT = "talk/0"
PREFIX = entries_of(AGENT)
NEIGHBOURS = (PREFIX[:-1], entries_of("talk/1") + "a", entries_of("tal/0") + "a")


class Saver:
    def __init__(self, version=6, **limits):
        self.store = Registry(**limits)
        self.store.version = version
        self.entries = Entries()
        self.entries.saves_in_bulk = lambda: self.store.version >= 6
        self.revision = 0
        self.sessions = SaveSessions(lambda: "a" * 32)
        for number, key in enumerate(NEIGHBOURS):
            self.store.apply(commands.Command("b" * 32, number, 0, 0.0, commands.Put(key, b"x")))

    def begin(self, state=b"state"):
        changes = self.entries.begin_save()
        ranges = self.entries.sent_ranges
        return SaveState(AGENT, 1, self.revision, state, entries=changes, ranges=ranges)

    def finish(self, write):
        command, encoded = commands.checked_command(self.sessions.begin(write, wall=0.0))
        commands.check_operation(command.operation)
        assert len(encoded) < LOG_ENTRY_BYTES_MAX
        (saved,) = self.sessions.ended(command, self.store.apply(command))
        if saved.revision:
            self.revision = saved.revision
            self.entries.saved()
        else:
            self.entries.refused()
        return saved

    def stored(self):
        assert all(self.store.entry(key) for key in NEIGHBOURS)
        found = self.store.capture().all_entries()
        return {each.key[len(PREFIX) :]: each.value for each in found if PREFIX in each.key}


def change(rng, entries, model):
    keys = ["a", "a0", "b", "c", "d", "é", "\U0001f600"]
    for _ in range(rng.randrange(5)):
        key = rng.choice(keys)
        if rng.random() < 0.6:
            entries[key] = model[key] = b"%d" % rng.randrange(3)
        elif rng.random() < 0.3:
            assert entries.pop(key, None) == model.pop(key, None)
        else:
            start, stop = rng.choice(["", key]), rng.choice([None, *keys])
            doomed = [each for each in model if start <= each and (not stop or each < stop)]
            assert entries.delete_range(start, stop) == len(doomed)
            for each in doomed:
                del model[each]


@pytest.mark.parametrize("version", [5, 6])
@pytest.mark.parametrize("seed", range(10))
def test_the_store_has_exactly_the_events_of_its_saves(seed, version):
    rng = random.Random(seed)
    saver = Saver(version)
    entries = saver.entries
    kept, stored, in_flight = {}, {}, None
    for _ in range(300):
        step = rng.choice(["action", "turn", "failure", "save", "save", "refusal"])
        if step == "action":
            change(rng, entries, kept)
            entries.commit()
        elif step == "turn":
            fork = entries.fork()
            change(rng, fork, kept)
            entries.apply(fork.changes(), fork.deleted_ranges)
            entries.commit()
        elif step == "failure":
            change(rng, entries, dict(kept))
            entries.undo()
        elif in_flight is None:
            in_flight = saver.begin(), dict(kept)
        elif step == "save":
            assert saver.finish(in_flight[0]).revision
            stored, in_flight = in_flight[1], None
        else:
            entries.refused()
            kept, in_flight = dict(stored), None
        assert dict(entries) == kept
        assert entries.size == sum(len(key.encode() + value) for key, value in kept.items())
        assert saver.stored() == stored
    restored = Registry.restore(saver.store.capture().slices())
    assert restored.fingerprint() == saver.store.fingerprint()
    assert restored.store_bytes == saver.store.store_bytes


def test_the_largest_event_fits_a_log_entry_with_the_largest_state_and_earlier_events():
    saver = Saver()
    entries = saver.entries
    for number in range(CHANGES_MAX - 1):
        entries[f"{number:0256}"] = b"x" * 2114
    entries.commit()
    assert not entries.is_save_full
    for number in range(BULK_MAX):
        key, value = f"{number:x>256}", b"x" * (BULK_BYTES_MAX // BULK_MAX - 256)
        entries.check_change(key, value)
        entries[key] = value
    with pytest.raises(TooLarge):
        entries.check_change("one more", b"1")
    entries.commit()
    assert saver.finish(saver.begin(b"x" * VALUE_BYTES_MAX)).revision
    assert saver.stored() == dict(entries)


def test_a_large_event_is_saved_whole_at_the_end_of_a_purge():
    saver = Saver()
    entries = saver.entries
    entries["old"] = b"1"
    entries.forget()
    entries.update({str(number): b"1" for number in range(500)})
    entries.commit()
    saver.finish(saver.begin())
    assert saver.stored() == dict(entries)


def test_a_full_store_takes_a_save_that_frees_more_than_it_adds():
    saver = Saver(store_bytes_max=20_000)
    entries = saver.entries
    entries.update({f"{number:03}": b"x" * 100 for number in range(100)})
    entries.commit()
    assert saver.finish(saver.begin()).revision
    for stop, is_saved in (("001", False), (None, True)):
        entries.delete_range("", stop)
        entries["summary"] = b"x" * 10_000
        entries.commit()
        assert bool(saver.finish(saver.begin()).revision) == is_saved
        assert len(saver.stored()) == len(entries) == (1 if is_saved else 100)


def test_a_former_holder_deletes_no_range():
    saver = Saver()
    saver.entries["a"] = b"1"
    saver.entries.commit()
    saver.finish(saver.begin())
    late = SaveState(AGENT, 1, 0, b"state", ranges=(("a", "z"),))
    assert not saver.finish(late).revision
    assert saver.stored() == {"a": b"1"}


def test_a_save_with_ranges_shares_no_transaction():
    writes = [SaveState(f"talk/{n}", 1, 0, b"s", ranges=(("a", "b"),) * (n == 1)) for n in range(3)]
    assert [*transaction_groups(writes)] == [[write] for write in writes]


def test_an_ordinary_transaction_must_fit_a_log_entry_of_earlier_releases():
    puts = tuple(commands.Put(f"{number:01024}", b"x" * 2048) for number in range(128))
    operation = commands.Transaction((), puts, puts)
    assert len(encode(operation)) < LOG_ENTRY_BYTES_MAX
    with pytest.raises(UsageError, match="keys and values are larger"):
        commands.check_operation(operation)
