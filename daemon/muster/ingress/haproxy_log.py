"""Explains the requests that HAProxy has failed. The notes have no URL and no header, because
these may hold a visitor's credentials."""

from __future__ import annotations

import collections
import re
from collections.abc import Callable
from typing import Final

from muster.ingress.terminations import CLIENT_LEFT, ORDINARY, explained

FLUSH_INTERVAL_S: Final = 10.0
"""Repeats of an error are only counted for so long, so that visitors cannot flood the log."""

FIELDS: Final = re.compile(r',"status":(-?\d+),.*,"via":"[a-z]*(\d*)/[^"]*","end":"(..)"}\Z')


class ErrorLog:
    """Turns lines in `haproxy_config.LOG_FORMAT` into notes."""

    def __init__(self, name_of: Callable[[str], str], note: Callable[[str], None]) -> None:
        """`name_of` returns the host name that has a slot; "" if none has."""
        self._name_of = name_of
        self._note = note
        self._counts: collections.Counter[str] = collections.Counter()

    def read(self, line: str) -> None:
        """Note an error at once, unless it repeats a recent one."""
        text = f"HAProxy: {line}"
        if found := FIELDS.search(line):
            status, slot, state = found.groups()
            if state.startswith((*ORDINARY, *CLIENT_LEFT)):
                return
            reason = explained(state, int(status))
            site = self._name_of(slot) or "a site"
            text = f"status {status} for {site}: {reason} (HAProxy's state {state})"
        elif line.startswith("{"):  # a full pipe has cut it
            text = "HAProxy has ended a request, and its reason is lost"
        self._counts[text] += 1
        if self._counts[text] == 1:
            self._note(text)

    def flush(self) -> None:
        """Note how often each error has occurred since the last call."""
        for text, count in self._counts.items():
            if count > 1:
                self._note(f"{count} times in all: {text}")
        self._counts.clear()
