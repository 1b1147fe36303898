"""Patterns, judged by regular expressions; and the table of grants."""

from __future__ import annotations

import itertools
import re

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from muster_protocol.access.rights import Grant, Rights, parse_grant
from muster_protocol.access.table import ENTRIES_MAX, AccessTable, Entry
from muster_protocol.access.tokens import Token, parse_token, without_tokens
from muster_protocol.errors import Refused, UsageError

NAMES = sorted("".join(each) for n in (1, 2, 3, 4) for each in itertools.product("a-/", repeat=n))
TEXTS = st.text("a-/", max_size=2)
PATTERNS = st.tuples(TEXTS, st.sampled_from(["", "*"])).map("".join).filter(bool)


def matches(pattern, name):
    pattern = re.sub("/$", "/*", pattern)
    expression = f"{pattern[:-1]}.*" if pattern.endswith("*") else f"{pattern}(/.*)?"
    return re.fullmatch(expression, name) is not None


@pytest.mark.slow
@settings(derandomize=True, max_examples=200)
@given(st.lists(PATTERNS, max_size=4), TEXTS, PATTERNS)
def test_ranges_list_each_covered_name_once_and_in_order(patterns, prefix, other):
    rights = Rights((*(Grant("use", each) for each in patterns), Grant("view")))
    covered = [name for name in NAMES if any(matches(each, name) for each in patterns)]
    assert [name for name in NAMES if rights.covers("use", name)] == covered
    listed = [
        name
        for text, is_prefix in rights.ranges("use", prefix)
        for name in NAMES
        if name == text or (is_prefix and name.startswith(text))
    ]
    assert listed == [name for name in covered if name.startswith(prefix)]
    if rights.includes(Grant("use", other)):
        assert all(name in covered for name in NAMES if matches(other, name))


@pytest.mark.parametrize(
    "text", ["root", "use:", "use:a*b", "use:*a", "use:a?", "use:a,b", "use:\0a", "admin:shop*"]
)
def test_a_grant_that_would_not_do_what_it_says_is_refused(text):
    with pytest.raises(UsageError):
        parse_grant(text)


def test_a_token_is_read_back_and_never_shown():
    for token in (Token("ab" * 24, "cd" * 16), Token("ab" * 24, program="web.1")):
        assert parse_token(token.text) == token
        assert token.secret not in repr(token) + without_tokens(f"x={token.text} y")


def user(name, *grants):
    return Entry(kind="user", name=name, grants=tuple(map(parse_grant, grants)))


def test_grants_add_up_and_are_revoked_one_by_one():
    table = AccessTable().granted(user("anna", "view")).granted(user("anna", "use:a", "use:b"))
    table = table.granted(Entry(kind="group", name="anna", grants=(Grant("admin"),)))
    assert str(table.rights_of("anna", ["staff"])) == "view, use:a, use:b"
    assert table.rights_of("ben", ["anna"]).is_admin
    assert str(table.revoked("user", "anna", only=["a"]).rights_of("anna", [])) == "view, use:b"
    assert str(table.revoked("user", "anna", role="use").rights_of("anna", [])) == "view"
    assert table.revoked("user", "anna").find("user", "anna") is None
    with pytest.raises(Refused, match="no such grant, only view, use:a, use:b"):
        table.revoked("user", "anna", role="deploy")


def test_a_full_table_takes_no_entry_but_lets_one_go():
    table = AccessTable(entries=tuple(user(str(n), "view") for n in range(ENTRIES_MAX)))
    with pytest.raises(Refused, match="revoke some first"):
        table.granted(user("anna", "view"))
    assert table.revoked("user", "7").granted(user("anna", "view")).find("user", "anna")


def test_a_token_replaces_only_an_expired_one():
    def token(wall):
        return Entry(kind="token", name="ci", grants=(Grant("view"),), wall=wall, expires=wall + 10)

    table = AccessTable().with_token(token(0))
    with pytest.raises(Refused, match="already"):
        table.with_token(token(5))
    assert table.with_token(token(11)).entries == (token(11),)


def test_a_full_table_drops_only_its_expired_tokens():
    def token(wall):
        grants = (Grant("view"),)
        return Entry(kind="token", name=str(wall), grants=grants, wall=wall, expires=wall + 2)

    anna = user("anna", "view")
    table = AccessTable(entries=(anna, *map(token, range(1, ENTRIES_MAX))))
    new = token(ENTRIES_MAX)
    assert table.with_token(new).entries == (anna, token(ENTRIES_MAX - 1), new)
