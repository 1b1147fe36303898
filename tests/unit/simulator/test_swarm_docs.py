"""docs/internals/scenario-files.md describes every fault and field, and no others."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest

from muster_simulator.checkers.expectations import Expected
from muster_simulator.faults import KINDS, Fault
from muster_simulator.links import Link
from muster_simulator.workload import Workload

TEXT = (Path(__file__).parents[3] / "docs/internals/scenario-files.md").read_text()
ROWS = dict(re.findall(r"^\| `([a-z-]+)` \| (.*)$", TEXT, re.MULTILINE))
LINK = list(Link.__struct_fields__)


@pytest.mark.parametrize("kind", KINDS)
def test_a_fault_is_documented_with_all_its_fields_and_defaults(kind: str) -> None:
    documented, _, _ = ROWS[kind].partition(" | ")
    known = {field.name: field for field in msgspec.structs.fields(KINDS[kind])}
    for name in Fault.__struct_fields__:
        del known[name]
    if "other fields of `[link]`" in documented:
        assert set(LINK) <= known.keys()
        known = {name: field for name, field in known.items() if f"`{name}`" in documented}
    assert re.findall(r"`([a-z_]+)`", documented.replace("`[link]`", "")) == list(known)
    for name, field in known.items():
        if not field.required:
            default = list(field.default) if isinstance(field.default, tuple) else field.default
            plain = msgspec.json.encode(default).decode().replace('","', '", "')
            assert f"`{name}` ({plain.removesuffix('.0')})" in documented


def test_no_fault_is_documented_that_does_not_exist() -> None:
    assert [word for word in ROWS if "-" in word and word not in KINDS] == []


@pytest.mark.parametrize(
    ("table", "fields"),
    [
        ("workload", Workload.__struct_fields__),
        ("link", tuple(LINK)),
        ("expect", Expected.__struct_fields__),
    ],
)
def test_a_table_is_documented_with_all_its_fields(table: str, fields: tuple[str, ...]) -> None:
    _, _, rest = TEXT.partition(f"| `[{table}]`")
    rows, _, _ = rest.partition("\n\n")
    documented = "\n".join(re.findall(r"^\| (`.*?) \|", rows, re.MULTILINE))
    assert re.findall(r"`([a-z_]+)`", documented) == list(fields)
