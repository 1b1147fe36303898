"""Follow `docs/internals/add-a-component.md` in a copy of the source, and run the result."""

from __future__ import annotations

import ast
import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.transcripts import matches

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/internals/add-a-component.md").read_text(encoding="utf-8")
SOURCE = (
    "tests/testkit",
    "tests/hostkit",
    "tests/checks",
    "daemon",
    "protocol",
    "tests/conftest.py",
    "pyproject.toml",
)
UNTIL_CTRL_C = ("exec muster dev ", "exec muster signals tail ")
OUTPUT_TIMEOUT_S = 120.0
"""How long a command may take to print what is shown, on a busy machine."""


def blocks(kind: str) -> list[str]:
    return re.findall(rf"^```{kind}\n(.*?)^```$", PAGE, flags=re.MULTILINE | re.DOTALL)


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A copy of the source, with the virtual environment of this test."""
    copy = tmp_path / "muster"
    for name in SOURCE:
        (copy / name).parent.mkdir(parents=True, exist_ok=True)
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, copy / name, ignore=shutil.ignore_patterns("__pycache__"))
        else:
            shutil.copy(ROOT / name, copy / name)
    (copy / ".venv").symlink_to(sys.prefix)
    return copy


def write(tree: Path) -> list[Path]:
    """Do what the page says about files. Returns those that it changes."""
    agent, listed, test = blocks("python")
    names = re.findall(r"^`(.*)`:\n\n```python$", PAGE, flags=re.MULTILINE)
    new = [tree / name for name in names]
    for path, text in zip(new, (agent, test), strict=True):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, encoding="utf-8")
    schema = tree / "daemon/muster/base/config/schema.py"
    text = schema.read_text(encoding="utf-8")
    lines = text.splitlines(keepends=True)
    section = next(
        node
        for node in ast.parse(text).body
        if isinstance(node, ast.ClassDef) and node.name == "AgentsSection"
    )
    assert section.end_lineno is not None
    lines.insert(section.end_lineno, listed)
    schema.write_text("".join(lines), encoding="utf-8")
    return [*new, schema]


def commands(block: str) -> Iterator[tuple[str, list[str]]]:
    """Each command, and what the page shows of its output."""
    for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        command, *shown = part.splitlines()
        yield command, shown


def test_the_page_leads_to_an_agent_that_runs(tree: Path, tmp_path: Path, network: str) -> None:
    new = write(tree)
    for check in (["check"], ["format", "--check"]):
        subprocess.run([tree / ".venv/bin/ruff", *check, *new], cwd=tree, check=True)
    with contextlib.ExitStack() as running:
        for block in blocks("console"):
            exports = ""
            for command, shown in commands(block):
                if command.startswith("export "):
                    exports += f"{command}\n"
                    continue
                typed = f"{exports}exec {command}".replace("/tmp/try", str(tmp_path / "try"))
                typed = typed.replace("muster dev", f"muster dev --network {network}")
                running.enter_context(typed_in(typed, shown, tree=tree, said=tmp_path / "said"))


@contextlib.contextmanager
def typed_in(command: str, shown: list[str], *, tree: Path, said: Path) -> Iterator[None]:
    """The command says what is shown. What goes on until Ctrl-C does so inside this context."""
    paths = [str(tree / "daemon"), str(tree / "protocol"), os.environ["PYTHONPATH"]]
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join(paths), "PYTHONUNBUFFERED": "1"}
    said.unlink(missing_ok=True)  # an earlier command may still write to its own
    with said.open("wb") as output:
        process = subprocess.Popen(
            ["sh", "-c", command], cwd=tree, env=environ, stdout=output, stderr=subprocess.STDOUT
        )
    try:
        if not any(word in command for word in UNTIL_CTRL_C):
            assert process.wait(OUTPUT_TIMEOUT_S) == 0, said.read_text()

        def is_printed() -> bool:
            return matches(shown, said.read_text())

        wait_for(lambda: is_printed() or process.poll() is not None, OUTPUT_TIMEOUT_S, command)
        assert is_printed(), said.read_text()
        yield
    finally:
        if process.poll() is None:
            process.terminate()  # not Ctrl-C's signal, which processes in the background ignore
        process.wait(OUTPUT_TIMEOUT_S)
