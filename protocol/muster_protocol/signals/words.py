"""The words of `muster signals send`, of which only the receiver knows the types.

The command reads `commit=4815162` as JSON, so the signal's data has a number. Its metadata also has
the word, which an action takes if it wants a text. Agents of earlier releases outlive an upgrade
and convert no text, which is why the data cannot simply have the words.
"""

from __future__ import annotations

import json
from typing import Any, Final

from muster_protocol.signals.signal import Signal

WORDS: Final = "words"
"""This key of a signal's metadata has the typed words, by their names in its data."""


def words_of(signal: Signal) -> dict[str, str]:
    """The words that were typed for a signal. Empty if code has sent it."""
    words = signal.metadata.get(WORDS)
    if not isinstance(words, dict):  # a process may send any metadata
        return {}
    return {name: word for name in signal.data if isinstance(word := words.get(name), str)}


def data_as_typed(signal: Signal) -> dict[str, Any]:
    """The data, with a text in place of each number that JSON writes differently, as `3.10`."""
    data = dict(signal.data)
    for name, word in words_of(signal).items():
        if isinstance(data[name], int | float | None) and json.dumps(data[name]) != word:
            data[name] = word
    return data
