"""No change of the code alters the fields of a message or a stored record. See `structs.py`."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path

import msgspec
import pytest

from golden.structs import classes, describe, is_compatible


@pytest.mark.quick
def test_all_structs_and_enums_keep_their_encoded_fields():
    today = defaultdict(list)
    for kind in classes():
        today[kind.__name__].append(describe(kind))
    pinned = Path(__file__).with_name("structs.txt").read_text().splitlines()
    assert len(pinned) > 500
    changed = [
        f"pinned: {line}\n today: {today[line.split()[0]]}"
        for line in pinned
        if not any(is_compatible(line, each) for each in today[line.split()[0]])
    ]
    assert not changed, "\n".join(changed)


def described(*fields, **options):
    return describe(msgspec.defstruct("Ping", fields, **{"array_like": True, "tag": 1, **options}))


COUNT = ("count", int, 0)


@pytest.mark.parametrize(
    ("today", "is_allowed"),
    [
        (described("a", "b", COUNT, ("more", int, 0)), True),
        (described("a", "new", COUNT, rename={"new": "b"}), True),
        (described("a", "new", COUNT), False),
        (described("b", "a", COUNT), False),
        (described("a", "b"), False),
        (described("a", "b", ("count", int, 1)), False),
        (described("a", "b", ("more", int, 0), COUNT), False),
        (described("a", "b", COUNT, "required", kw_only=True), False),
        (described("a", "b", COUNT, tag=2), False),
        (described("a", "b", COUNT, array_like=False), False),
    ],
)
def test_only_a_change_that_other_releases_can_read_is_allowed(today, is_allowed):
    assert is_compatible(described("a", "b", COUNT), today) is is_allowed
