"""The generated reference is current and complete."""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

from muster.base.config.schema import RENAMED, SECTIONS
from testkit.commandline import muster as run_muster

ROOT = Path(__file__).parents[2]
REFERENCE = ROOT / "docs/reference"


def page(name: str) -> str:
    return (REFERENCE / name).read_text(encoding="utf-8")


def sections(text: str, level: str) -> dict[str, str]:
    """The text below each heading of this level, up to the next such heading."""
    _, *parts = re.split(rf"^{level} (.*)\n", text, flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


def test_the_pages_are_those_that_the_code_gives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")
    reference = importlib.import_module("reference")
    made = reference.pages()
    generated = [path.name for path in REFERENCE.iterdir() if reference.NOTICE in page(path.name)]
    assert sorted([*made, reference.COMPATIBILITY.name]) == sorted(generated)
    assert [name for name in made if made[name] != page(name)] == [], "run `make docs`"


def test_each_command_has_all_options_of_its_help() -> None:
    described = sections(page("commands.md"), "###")
    words = re.findall(r"^  ([a-z-]+) {2,}", run_muster("--help-all").out, flags=re.MULTILINE)
    assert len(words) >= 67
    for word in words:
        shown = run_muster(word, "--help").out.partition("\nusage:")[2]
        options = re.findall(r"^  (?:-\w(?: \S+)?, )?(--[\w-]+)", shown, flags=re.MULTILINE)
        for option in set(options) - {"--help", "--json", "--socket", "--timeout"}:
            row = rf"^\| `(-\w, )?(--[\w-]+, )*{option}\b"
            assert re.search(row, described[f"muster {word}"], flags=re.MULTILINE), (word, option)


def test_each_setting_is_there() -> None:
    described = sections(page("settings.md"), "##")
    for section, kind in SECTIONS.items():
        for name in kind.__struct_fields__:
            is_table = f"`[{section}.{name}]`" in described
            is_row = f"| `{name}` |" in described[f"`[{section}]`"]
            assert is_table or is_row or f"{section}.{name}" in RENAMED, (section, name)


def test_the_python_reference_shows_no_internals() -> None:
    internals = (
        r"\b(?=\d*[a-f])(?=[a-f]*\d)[\da-f]{7,8}\b",  # a commit
        r"muster_protocol|muster\.(?:runtime|client)\.|AgentHost",
        r"needs_new_worker|has_\w+_options|alike_since|asked_wall|use_wall",
    )
    assert re.findall("|".join(internals), page("python-api.md")) == []


def test_each_public_member_is_explained() -> None:
    """A docstring that only points elsewhere does not count."""
    text = re.sub(
        r"^```python\n.*?^```$", "", page("python-api.md"), flags=re.MULTILINE | re.DOTALL
    )
    explained = {
        name: body.partition("\n#")[0].strip() for name, body in sections(text, "####?").items()
    }
    explained |= dict(re.findall(r"^- \*\*`(.*?)`\*\*: ?(.*)$", text, flags=re.MULTILINE))
    assert len(explained) > 200
    lacking = [name for name, body in explained.items() if re.fullmatch(r"((As|See) \S+)?", body)]
    assert lacking == []
