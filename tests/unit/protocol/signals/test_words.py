"""Listeners get the words that were typed for a signal as JSON values or as text."""

from __future__ import annotations

import json

import pytest

from muster_protocol.signals.signal import Signal
from muster_protocol.signals.words import WORDS, data_as_typed


def signal_with(value: object, words: object) -> Signal:
    data, metadata = {"v": value}, {WORDS: words}
    return Signal(id="1", source="n1/user", type="a.built", time=0, data=data, metadata=metadata)


@pytest.mark.parametrize("word", ["1e3", "3.10", "7041e12", "1e999", "-0", " 7"])
def test_a_word_that_json_would_rewrite_stays_a_text(word: str) -> None:
    assert data_as_typed(signal_with(json.loads(word), {"v": word})) == {"v": word}


@pytest.mark.parametrize("word", ["7", "4.5", "true", "null", "[1,2]", '{"a":1}'])
def test_other_words_are_json(word: str) -> None:
    assert data_as_typed(signal_with(json.loads(word), {"v": word})) == {"v": json.loads(word)}


@pytest.mark.parametrize("words", ["1e3", {"v": 3}, {"other": "1e3"}])
def test_other_metadata_changes_nothing(words: object) -> None:
    assert data_as_typed(signal_with(1000.0, words)) == {"v": 1000.0}
