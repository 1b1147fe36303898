"""The answers of a host that cannot say yet whether it can run an agent.

A host checks an agent by importing it in a trial process, which then runs the agent if the host
gets it. An import may take minutes. Meanwhile the host answers `loading`, which is no refusal.

A new version is imported beside the running one, so a broken version causes no outage. But a model
may fit its GPU only once. If the import fails for lack of a resource that the running version may
hold, the host answers `BLOCKED`. Unless another host can take over, the leader then stops the
running version first, and returns to it if the import fails again (`plan`).

These answers are texts in `Fit.why_not`, so that commands of earlier releases show them, too.
"""

from __future__ import annotations

import re
from typing import Final

LOADING: Final = "loading"

BLOCKED: Final = "it loads the new version once the running one has ended"

EARLIER_LIMIT_S: Final = 10.0
TOO_SLOW: Final = f"its code was not loaded within {EARLIER_LIMIT_S:.0f} s"
"""In place of `loading`, if the worker or the leader has an earlier release."""

INSTALLING: Final = "installing packages"
BUILD_FAILED: Final = "its packages cannot be installed"
NO_SPARE: Final = "no spare host is ready"
"""About programs with `deps`: in two answers of hosts, and in a note."""

STILL_HANGS: Final = "the last check still hangs"

NOT_LOADED: Final = "it did not load"
"""In the reason for the end of an instance that has failed before it took its state."""

_CONTENDED: Final = re.compile(
    r"out ?of ?memory|MemoryError|ResourceExhausted|(failed to|cannot|unable to) allocate"
    r"|already in use|BlockingIOError|resource (temporarily unavailable|busy)|is locked",
    re.IGNORECASE,
)


def loading(for_s: float) -> str:
    """The answer of a host whose import has run for so long."""
    return f"{LOADING} ({for_s:.0f} s)"


def building(for_s: float, step: str = "") -> str:
    """The answer of a host that builds a program's environment. It counts as loading."""
    return f"{LOADING} ({for_s:.0f} s, {INSTALLING}{': ' if step else ''}{step})"


def is_building(text: str) -> bool:
    """Whether a host's answer, or the note about an instance, reports a build in progress."""
    return is_loading(text) and INSTALLING in text


def lacks_spare(note: str) -> bool:
    """Whether a note says that the build has failed on all hosts that could take over."""
    return note.startswith(NO_SPARE) and INSTALLING not in note


def is_loading(text: str) -> bool:
    """Whether a host's answer, or the note about an instance, reports an import in progress."""
    return text.startswith(f"{LOADING} ")


def not_loaded(why: str) -> str:
    """The reason for the end of an instance whose import or resources have failed."""
    return f"{NOT_LOADED}: {why}" if why else NOT_LOADED


def is_failed_load(why: str) -> bool:
    """Whether an instance has failed during its load, or has missed a deadline meanwhile."""
    return any(part == NOT_LOADED or is_loading(part) for part in why.split(": ")[:2])


def is_pending(why_not: str) -> bool:
    """Whether a host will answer again soon, because it imports the agent or is about to."""
    return is_loading(why_not) or why_not == BLOCKED


def is_contended(error: str) -> bool:
    """Whether an import has failed for lack of memory, a port, a device or a lock."""
    return _CONTENDED.search(error) is not None
