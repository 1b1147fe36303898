"""The entries of an agent: all that is taken back, and all that a save writes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.agents.entries import PURGE_MARKER, SAVE_MAX, Entries

CHANGES = st.tuples(st.just("change"), st.sampled_from("abc"), st.sampled_from([b"", b"1", b"22"]))
STEPS = st.lists(CHANGES | st.sampled_from(["keep", "undo", "take", "saved", "refused"]))


@pytest.mark.slow
@given(STEPS)
def test_entries_are_as_the_store_and_all_kept_events_say(steps):
    """A model with whole copies does the same."""
    entries = Entries()
    entries.load({"a": b"0"})
    store = {"a": b"0"}
    kept = {"a": b"0"}
    now = {"a": b"0"}
    sent = None
    for step in steps:
        if isinstance(step, tuple):
            _, key, value = step
            if value:
                entries[key] = now[key] = value
            elif key in now:
                del entries[key], now[key]
        elif step == "undo":
            entries.undo()
            now = dict(kept)
        elif step == "refused":
            entries.refused()
            kept = dict(store)
            now = dict(store)
            sent = None
        elif step == "saved":
            entries.saved()
            store = store if sent is None else sent
            sent = None
        else:
            entries.commit()
            kept = dict(now)
            if step == "take" and sent is None:
                written = dict(store)
                for key, value in entries.begin_save().items():
                    written.pop(key, None)
                    written |= {key: value} if value else {}
                assert written == kept
                sent = dict(kept)
        assert dict(entries) == now
        assert entries.size == sum(len(key) + len(value) for key, value in now.items())


def test_an_agent_can_see_that_its_index_is_out_of_date():
    entries = Entries()
    entries.undo()
    assert entries.rollbacks == 0
    entries["a"] = b"1"
    entries.undo()
    assert entries.rollbacks == 1
    assert not entries


@given(st.integers(1, 5), st.integers(0, 5), st.booleans())
def test_several_saves_delete_what_does_not_fit_one(before, dies_after, is_refused):
    """A host may die between them, and the store may refuse one. The next holder goes on."""
    store = {f"{number:04}": b"1" for number in range(before * SAVE_MAX + 1)}
    entries = Entries()
    entries.load(store)
    entries.loaded(is_new=False)
    assert not entries.must_save
    entries.forget()
    for number in range(before + 1):
        assert entries.is_save_full or number == before
        if number == dies_after and number:
            entries = Entries()
            entries.load(store)
            entries.loaded(is_new=False)
        if number and is_refused:
            entries.begin_save()
            entries.refused()
        assert not entries
        assert entries.must_save
        changes = entries.begin_save()
        assert len(changes) <= SAVE_MAX + 1
        for key, value in changes.items():
            store.pop(key, None)
            store |= {key: value} if value else {}
        assert (PURGE_MARKER in store) == (number < before)
        entries.saved()
    assert store == {}
    assert not entries.must_save


def test_entries_without_a_state_are_left_from_an_earlier_agent():
    entries = Entries()
    entries.load({"a": b"1"})
    entries.loaded(is_new=True)
    assert entries.begin_save() == {"a": b""}
