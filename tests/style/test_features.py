"""Only the table of features knows which version has added what."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

VERSION = (
    r"(?:(?:cluster|worker|known|peer)_version|(?:renew|replica|registry)\.version"
    r"|protocol_max|minor_max|server\.minor|control_minor)\b"
)
BARE = re.compile(
    rf"{VERSION}[()]* [<>]=? | [<>]=? [\w.]*{VERSION}|version [<>]=? [1-9]"
    r"|^\w*SINCE\w*(: Final)? = \d|\.has_stack_options"
)
EXEMPT = {
    "protocol/muster_protocol/base/features.py": "version|minor",
    # These compare a peer with the cluster, whatever the feature.
    "daemon/muster/store/links.py": r"minor_max < (version|self._version_min)",
    "daemon/muster/store/ports.py": r"protocol_max >= version",
    "protocol/muster_protocol/base/wire/hello.py": r"theirs.minor_min > mine.minor_max",
    # A released property, and the behaviours that are named after their effect.
    "protocol/muster_protocol/programs/records.py": "has_stack_options",
    "protocol/muster_protocol/programs/members.py": "return not group.has_stack_options",
}


def test_no_source_compares_a_version_by_itself() -> None:
    found = []
    for path in (*ROOT.glob("daemon/muster/**/*.py"), *ROOT.glob("protocol/**/*.py")):
        name = path.relative_to(ROOT).as_posix()
        for line in path.read_text(encoding="utf-8").splitlines():
            is_candidate = "<" in line or ">" in line or "SINCE" in line or "stack" in line
            if is_candidate and BARE.search(line) and not re.search(EXEMPT.get(name, "^$"), line):
                found.append(f"{name}: {line.strip()}")
    assert found == [], "add a row to base/features.py, and ask that"


@pytest.mark.parametrize(
    "line",
    [
        "if (version := node.cluster_version()) < NEEDED:",
        "if 6 <= worker.renew.version:",
        "return self.version >= 7",
        "BLOBS_SINCE: Final = 6",
    ],
)
def test_a_bare_comparison_is_found(line: str) -> None:
    assert BARE.search(line)


def test_the_compatibility_page_has_the_current_table(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    reference = importlib.import_module("reference")
    page = reference.COMPATIBILITY.read_text(encoding="utf-8")
    assert page == reference.compatibility_page(), "run `make docs`"
