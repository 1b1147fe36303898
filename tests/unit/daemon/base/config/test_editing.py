"""Single keys of a TOML file change, and all else stays. tomllib is the judge."""

import tomllib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster.base.config.editing import with_key
from muster_protocol.errors import UsageError

FILE = """\
# about the file
top = 1
log.level = "info"

[worker]  # about the worker
users = [
    "a",  # about a
]
"odd = key" = "# no comment"  # about the key

[health.checks.raid]
command = ["true"]
"""

KEYS = st.sampled_from(["users", "odd = key", "level", "checks", "a.b", ""])
PATHS = st.tuples(st.sampled_from(["worker", "log", "health", "new"]), KEYS)
VALUES = st.recursive(
    st.text() | st.booleans() | st.integers(-9, 9) | st.floats(allow_nan=False),
    lambda inner: st.lists(inner, max_size=2) | st.dictionaries(KEYS, inner, min_size=1),
    max_leaves=4,
)


@pytest.mark.slow
@given(st.lists(st.tuples(PATHS, VALUES | st.none()), max_size=5), st.sampled_from(["\n", "\r\n"]))
def test_any_edits_change_only_their_keys_and_keep_all_comments(edits, newline):
    text = FILE.replace("\n", newline)
    expected = tomllib.loads(text)
    for (section, key), value in edits:
        text = with_key(text, (section, key), value)
        table = expected.setdefault(section, {})
        table.pop(key, None)
        table |= {} if value is None else {key: value}
    filled = ({x: y for x, y in each.items() if y} for each in (tomllib.loads(text), expected))
    assert next(filled) == next(filled)
    assert all(f"# about {each}" in text for each in ("the file", "the worker", "a", "the key"))
    assert text.count("\n") == text.count(newline)


def test_a_new_key_follows_those_of_its_table():
    text = with_key("[a]\nx = 1  # one\n\n# about b\n[b]", ("a", "y"), 2)
    text = with_key(with_key(text, ("a", "x"), 3), ("c", "d", "e"), "f")
    assert text == '[a]\nx = 3  # one\ny = 2\n\n# about b\n[b]\n\n[c.d]\ne = "f"\n'


def test_an_inline_table_is_refused():
    with pytest.raises(UsageError, match=r"write \[log\] as a section"):
        with_key('log = { level = "info" }\n', ("log", "format"), "json")
