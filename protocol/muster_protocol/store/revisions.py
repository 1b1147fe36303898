"""The first revision of a restored or recovered cluster.

Fencing tokens and the epochs of programs are revisions. So a new cluster must begin above all
revisions of its predecessors, also of those that it knows nothing about: the voters that are lost,
and other clusters that were restored from the same backup. All that they share is the time.

**The rule.** A new cluster begins at the time in microseconds. No cluster makes a million changes
a second, so its revisions fall behind the clock, and the next one begins higher. Releases up to 0.6
added 10^12 for each restore, which stays below the clock for 1,700 restores.

**A wrong clock** shows if it is before the state was written, before a known revision, or in the
next century. The cluster then begins `REVISIONS_SKIPPED` above everything that is known, plus the
time in milliseconds, which grows also on a wrong clock. That is a guess, so the operator gets a
warning.

Rejected: adding a jump to the state's revision in every case. An older backup would then begin
below a newer one.
"""

from __future__ import annotations

from typing import Final

REVISIONS_PER_S: Final = 10**6

REVISIONS_SKIPPED: Final = 10**12
"""Three years of ten thousand changes a second: the lost nodes cannot have been further ahead."""

REVISIONS_END: Final = 2**53
"""Readers of JSON that use doubles are exact below this."""

CLOCK_END: Final = REVISIONS_END // 2
"""The year 2112. A later clock would use up the revisions."""

CLOCK_SKEW_S: Final = 60.0
"""By so much the host that wrote the state may be ahead, although both clocks count as right."""


def first_revision(known: int, *, written_wall: float, wall: float) -> int:
    """`known`: the highest revision that this host knows. `written_wall`: when the state was
    written. `wall`: the time now."""
    clock = _revision_at(wall)
    if known < clock and written_wall - CLOCK_SKEW_S <= wall:
        return clock
    highest = max(known, _revision_at(written_wall))
    jump = REVISIONS_SKIPPED + max(0, int(wall * 1000))
    return highest + max(1, min(jump, (REVISIONS_END - highest) // 2))


def clock_warning(first: int, *, wall: float) -> str:
    """The warning for a first revision that does not follow from the clock; else ""."""
    if first == _revision_at(wall):
        return ""
    return (
        "this host's clock is wrong, or an earlier host's was: if the cluster has been restored "
        "or recovered before, check that services accept its fencing tokens, "
        f"which continue from {first}"
    )


def _revision_at(wall: float) -> int:
    """0 for a time that cannot be right."""
    revision = int(wall * REVISIONS_PER_S)
    return revision if 0 < revision < CLOCK_END else 0
