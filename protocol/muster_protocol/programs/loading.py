"""The replies of a host that cannot say yet whether it can run an agent.

A host checks an agent by importing it in a trial process, which then runs the agent if the host
gets it. An import may take minutes. Meanwhile the host answers `loading`, which is no refusal.

A new version is imported beside the running one, so a broken version causes no outage. But a model
may fit its GPU only once. If the import fails for lack of a resource that the running version may
hold, the host answers `LOAD_BLOCKED`. Unless another host can take over, the leader then stops the
running version first, and returns to it if the import fails again (`plan`).
"""

from __future__ import annotations

import re
from typing import Final

from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.wording import say

EARLIER_LIMIT_S: Final = 10.0
"""The limit of an import if the worker or the leader has an earlier release."""

INSTALLING: Final = "installing packages"


_CONTENDED: Final = re.compile(
    r"out ?of ?memory|MemoryError|ResourceExhausted|(failed to|cannot|unable to) allocate"
    r"|already in use|BlockingIOError|resource (temporarily unavailable|busy)|is locked",
    re.IGNORECASE,
)


def loading(for_s: float) -> Reason:
    """The reply of a host whose import has run for so long."""
    return say(Code.LOADING, detail=f"{for_s:.0f} s")


def building(for_s: float, step: str = "") -> Reason:
    """The reply of a host that builds a program's environment. It counts as loading."""
    return say(Code.BUILDING, detail=f"{for_s:.0f} s, {INSTALLING}{': ' if step else ''}{step}")


def fetching(for_s: float, what: str, step: str) -> Reason:
    """The reply of a host that fetches an artifact or code. The leader waits as for a build."""
    return say(Code.BUILDING, detail=f"{for_s:.0f} s, fetching {what}{': ' if step else ''}{step}")


def is_contended(error: str) -> bool:
    """Whether an import has failed for lack of memory, a port, a device or a lock."""
    return _CONTENDED.search(error) is not None
