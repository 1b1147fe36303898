"""Each promise in docs/trust/guarantees.md has a page, and tests that still exist."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

from acceptance.catalog import TESTS
from systemd.parts import PARTS

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/trust/guarantees.md").read_text(encoding="utf-8")
PROMISES = re.findall(r"^- .*(?:\n .*)*", PAGE.partition("## Not promised")[0], re.MULTILINE)


def evidence_in(text: str) -> list[str]:
    """The test ids and make commands, which are the items of the inner lists."""
    return re.findall(r"`(.+?)`", "".join(re.findall(r"^ +- .*", text, re.MULTILINE)))


def test_each_promise_links_to_its_page_and_names_a_test() -> None:
    assert len(PROMISES) > 30
    assert [each for each in PROMISES if "](" not in each or not evidence_in(each)] == []


@pytest.mark.parametrize("named", sorted(set(evidence_in(PAGE))))
def test_a_named_test_exists(named: str) -> None:
    match re.split(r"::|[ =]", named):
        case ["make", "sim", "ONLY", kind]:
            machines = runpy.run_path(str(ROOT / "scripts/sim.py"))["MACHINES"]
            assert kind in ["nodes", *(name for name, _, _ in machines)]
        case ["make", "acceptance", "NAME", name, *full] if full in ([], ["FULL", "1"]):
            assert name in TESTS
        case ["make", "test-systemd", "ONLY", part]:
            assert part in PARTS
        case ["make", target]:
            assert f"\n{target}:" in (ROOT / "Makefile").read_text()
        case [path, test]:
            assert f"def {test}(" in (ROOT / path).read_text(encoding="utf-8")
        case _:
            pytest.fail("this is neither a test id nor a known form of a make command")
