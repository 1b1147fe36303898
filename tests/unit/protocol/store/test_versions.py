"""The cluster version: the cluster uses only features that every member supports."""

from __future__ import annotations

import pytest

from muster_protocol.store.commands import DeletePrefix, Put, Raise
from muster_protocol.store.versions import (
    NEWEST,
    REQUIRED,
    MemberVersion,
    ReleaseTooOld,
    check_release,
    next_version,
    upgrade_blockers,
    why_not_yet,
)

NEW = MemberVersion("n1", NEWEST)
OLD = MemberVersion("n2", 0)
UNSEEN = MemberVersion("n3", None)


def test_the_version_rises_when_everybody_knows_the_next_one() -> None:
    assert next_version(0, [NEW, NEW]) == NEWEST
    assert upgrade_blockers(NEWEST, [NEW, NEW]) == ()


def test_one_old_release_keeps_the_version_down_and_is_named() -> None:
    assert next_version(0, [NEW, OLD]) == 0
    assert upgrade_blockers(1, [NEW, OLD]) == (
        "n2 runs an older release, which supports version 0",
    )


def test_who_says_itself_that_it_is_older_counts_as_that_and_is_named_once() -> None:
    """Gossip may still report the release that ran on it before."""
    assert next_version(0, [NEW, MemberVersion("n1", 0)]) == 0
    assert len(upgrade_blockers(1, [NEW, MemberVersion("n1", 0), MemberVersion("n1", 0)])) == 1


def test_a_member_that_nobody_has_seen_keeps_the_version_down() -> None:
    assert next_version(0, [NEW, UNSEEN]) == 0
    assert upgrade_blockers(1, [UNSEEN, NEW]) == (
        "the release of n3 is unknown, because it has not been seen",
    )


def test_members_that_know_more_raise_nothing_beyond_this_release() -> None:
    assert next_version(0, [MemberVersion("n1", NEWEST + 5)]) == NEWEST


def test_the_version_never_falls() -> None:
    assert next_version(1, [NEW, OLD]) == 1
    assert next_version(1, [NEW, UNSEEN]) == 1


def test_what_a_version_added_waits_for_it() -> None:
    assert (
        why_not_yet(DeletePrefix("a"), 0) == "this needs cluster version 1, but the cluster uses 0"
    )
    assert why_not_yet(DeletePrefix("a"), 1) == ""
    assert why_not_yet(Put("a", b""), 0) == ""
    assert why_not_yet(Raise(1), 0) == "", "whether it may be raised is checked elsewhere"


def test_no_operation_needs_more_than_this_release_knows() -> None:
    assert all(0 < each.cluster_version <= NEWEST for each in REQUIRED.values())


def test_a_release_that_is_too_old_says_what_to_do() -> None:
    check_release(NEWEST)
    with pytest.raises(ReleaseTooOld, match=f"version 9, .* only {NEWEST}: install a newer"):
        check_release(9)
