"""Each promise in docs/trust/guarantees.md has a page, and tests that run before a release."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from checks import catalog
from checks.checkout import Checkout

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/trust/guarantees.md").read_text(encoding="utf-8")
PROMISES = re.findall(r"^- .*(?:\n .*)*", PAGE.partition("## Not promised")[0], re.MULTILINE)
TEST_FILES = Checkout(ROOT).test_files()
CHECKS = [*catalog.release("0", TEST_FILES), *catalog.soak("0")]


def evidence_in(text: str) -> list[str]:
    """The test ids and make commands, which are the items of the inner lists."""
    return re.findall(r"`(.+?)`", "".join(re.findall(r"^ +- .*", text, re.MULTILINE)))


def test_each_promise_links_to_its_page_and_names_a_test() -> None:
    assert len(PROMISES) > 30
    assert [each for each in PROMISES if "](" not in each or not evidence_in(each)] == []


@pytest.mark.parametrize("named", sorted(set(evidence_in(PAGE))))
def test_a_named_test_exists_and_is_checked_before_a_release(named: str) -> None:
    match re.split(r"::|[ =]", named):
        case ["make", "test-durability"]:
            recipe = re.search(r"\ntest-durability:.*\n(.*)", (ROOT / "Makefile").read_text())[1]
            assert set() < set(re.findall(r"tests/\S+", recipe)) <= set(TEST_FILES)
        case ["make", *_]:
            assert any(f"{check.command} ".startswith(f"{named} ") for check in CHECKS)
        case [path, test]:
            assert path in TEST_FILES
            assert f"def {test}(" in (ROOT / path).read_text(encoding="utf-8")
        case _:
            pytest.fail("this is neither a test id nor a known form of a make command")
