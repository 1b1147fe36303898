"""An exported line gives the same bytes again, and a bad one is refused with its number."""

from __future__ import annotations

import datetime as dt
import json
import math
import random

import msgspec
import pytest

from muster_protocol.agents.export_lines import ExportedAgent, agents_in, from_line, to_line
from muster_protocol.agents.state import SavedState, SavedTimer
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError

LEAVES = (
    None, True, 1, 1.0, -0.0, 1e300, 2**64 - 1, -(2**63), math.nan, math.inf, "", "ü\n\0", b"\xff",
    dt.datetime(2026, 1, 2, tzinfo=dt.UTC), msgspec.msgpack.Ext(3, b"x"),
)  # fmt: skip


def random_value(rng, depth=3):
    kind = rng.randrange(3) if depth else 0
    if kind == 0:
        return rng.choice(LEAVES)
    keys = rng.sample(("b", "a", "c", "$msgpack", 1, (1, 2)), rng.randrange(3))
    values = {key: random_value(rng, depth - 1) for key in keys}
    return values if kind == 1 else list(values.values())


def test_an_entry_looks_the_same_whatever_its_neighbours_are():
    rng = random.Random(2)
    saved = encode(SavedState(0, "code", encode({})))
    for _ in range(300):
        entries = {"a": encode(random_value(rng, rng.randrange(3)))}
        alone = to_line(ExportedAgent("key", saved, entries))
        beside_bytes = to_line(ExportedAgent("key", saved, entries | {"b": encode(b"")}))
        assert beside_bytes.startswith(alone.removesuffix("}}\n") + ",")


def test_random_agents_return_byte_for_byte():
    rng = random.Random(1)
    for _ in range(150):
        timer = SavedTimer(rng.random() * 1e9, "ring", {"x": random_value(rng)}, trace_id="ab")
        saved = SavedState(0, "code", encode({"x": random_value(rng)}), (timer,))
        entries = {
            "job\t0": encode(random_value(rng)),
            "float32": b"\xca\0\0\0\0",
            "map": b"\x81\x80\1",
        }
        agent = ExportedAgent("a/ü", encode(saved), entries)
        line = to_line(agent)
        assert line.count("\n") == 1
        assert from_line(line) == from_line(json.dumps(json.loads(line))) == agent


def test_only_what_json_lacks_is_unreadable():
    saved = encode(SavedState(0, "", encode({"name": "anna", "photo": b"x"})))
    line = json.loads(to_line(ExportedAgent("anna", saved, {})))
    assert line["state"] == {"name": "anna", "photo": {"$msgpack": "xAF4"}}


@pytest.mark.parametrize(
    "line",
    [
        '{"key": "b", "sta',
        b'{"key": "\xff", "state": {}}',
        '{"key": "a", "state": {}}',
        '{"key": "", "state": {}}',
        '{"key": "b", "state": {}, "entrys": {}}',
        '{"key": "b", "state": {}, "entries": {"": 1}}',
        '{"key": "b", "state": null, "entries": {"x": 1}}',
        '{"key": "b", "state": {"$msgpack": "xAF"}}',
        '{"key": "b", "state": {"$msgpack": "xAE="}}',
        '{"key": "b", "state": {"$msgpack": 1}}',
        '{"key": "b", "state": {"x": 99999999999999999999999}}',
        '{"key": "b", "state": {}, "planned": [{"due_wall": 1, "action": "muster.tried"}]}',
    ],
)
def test_a_bad_line_is_refused_with_its_number(line):
    with pytest.raises(UsageError, match=r"^line 3: "):
        list(agents_in(['{"key": "a", "state": {}}', "\n", line]))
