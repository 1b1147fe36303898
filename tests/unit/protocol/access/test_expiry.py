"""Which tokens get a warning that they expire."""

from __future__ import annotations

import pytest

from muster_protocol.access.expiry import expiring
from muster_protocol.access.table import AccessTable, Entry

DAY = 86_400


def token(name: str, expires: float) -> Entry:
    return Entry(kind="token", name=name, grants=(), digest=name.encode(), expires=expires)


@pytest.mark.parametrize(
    ("lifetime", "used", "now", "warns"),
    [
        (90 * DAY, 79 * DAY, 79 * DAY, False),
        (90 * DAY, 60 * DAY, 81 * DAY, True),
        (90 * DAY, 40 * DAY, 81 * DAY, False),
        (90 * DAY, None, 89 * DAY, False),
        (90 * DAY, 89 * DAY, 91 * DAY, True),
        (90 * DAY, 89 * DAY, 120 * DAY, False),
        (3600, 600, 600, False),
        (3600, 600, 3000, False),
        (3600, 2900, 3000, True),
        (30, 1, 15, True),
    ],
)
def test_a_token_gets_a_warning_if_it_is_used_near_its_end(lifetime, used, now, warns) -> None:
    table = AccessTable(entries=(Entry(kind="user", name="a", grants=()), token("ci", lifetime)))
    assert len(expiring(table, {} if used is None else {b"ci": used}, wall=now)) == warns


def test_many_expired_tokens_do_not_hide_one_that_is_still_valid() -> None:
    tokens = (*(token(str(number), 10) for number in range(499)), token("ci", 30))
    found = expiring(AccessTable(entries=tokens), {each.digest: 9 for each in tokens}, wall=20)
    assert (len(found), found[0].name) == (16, "ci")
