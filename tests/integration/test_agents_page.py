"""Follow the quickstart and the pages about agents on three real nodes: write their files,
and type their commands."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import die_with_parent, wait_for
from testkit.daemons import IN_TIME_S
from testkit.transcripts import matches

pytestmark = pytest.mark.integration

DOCS = Path(__file__).parents[2] / "docs"
BLOCK = re.compile(r"([^\n]*)\n\n```(console|python)\n(.*?)^```$", re.MULTILINE | re.DOTALL)

TOPICS = (
    "agent-state",
    "keyed-agents",
    "turns",
    "language-models",
    "streams",
    "workflows",
    "deploy-agents",
    "agent-failures",
    "test-agents",
    "manage-agent-data",
)
"""The pages that continue the tutorial, with its cluster and its files."""

SLOW = re.compile(
    r"^muster: .*( check whether they can run it|: (stopping|starting|loading.*) on .*"
    r"|: \d+ of \d+ instances run.*)\n",
    re.MULTILINE,
)
"""Lines of progress, which a command prints only where a step takes long."""


class Reader:
    """Somebody who does what the page says, in an empty directory."""

    def __init__(self, directory: Path, network: str) -> None:
        self._directory = directory
        self._network = network
        self._environ = {**os.environ, "PYTHONUNBUFFERED": "1"}
        self._environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._started: list[subprocess.Popen[bytes]] = []
        """The cluster, then what else runs in the background."""

    def read(self, before: str, kind: str, block: str) -> None:
        """`before`: the line before the block."""
        file = re.search(r"`(\w+\.py)`:$", before)
        if kind == "console":
            for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
                command, *shown = part.splitlines()
                self._type(self._here(command), [self._here(line) for line in shown])
        elif file is None:
            subprocess.run(
                [sys.executable, "-c", block], cwd=self._directory, env=self._environ, check=True
            )
        elif before.startswith("This is "):
            assert (self._directory / file[1]).read_text() == block
        else:
            (self._directory / file[1]).write_text(block)

    def _here(self, text: str) -> str:
        return text.replace("/tmp/demo", f"{self._directory}/demo").replace(
            "127.0.0", self._network
        )

    def _type(self, command: str, shown: list[str]) -> None:
        if command.startswith("export "):
            name, _, value = command.removeprefix("export ").partition("=")
            self._environ[name] = value.partition("  #")[0].strip()
        elif command.startswith("muster dev ") and command.endswith(" --detach"):
            self._start(command.removesuffix(" --detach"), shown)  # it must not outlive the test
        elif command.endswith(" &"):
            self._start(command.removesuffix(" &"), shown)
        else:
            done = subprocess.run(
                ["sh", "-c", command], cwd=self._directory, env=self._environ, timeout=IN_TIME_S,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False,
            )  # fmt: skip
            assert done.returncode == 0, (command, done.stdout)
            output = SLOW.sub("", done.stdout)
            assert matches(shown, output), (command, shown, output)

    def _start(self, command: str, shown: list[str]) -> None:
        argv = command.split()
        argv += ["--network", self._network] if command.startswith("muster dev ") else []
        output_file = self._directory / f"said{len(self._started)}"
        where = self._directory
        with output_file.open("wb") as output:
            self._started.append(
                subprocess.Popen(
                    argv, cwd=where, env=self._environ, stdout=output, preexec_fn=die_with_parent
                )
            )
        wait_for(
            lambda: matches([*shown, "…"], output_file.read_text()),
            IN_TIME_S,
            f"{command}: no {shown}",
        )

    def leave(self) -> None:
        for process in reversed(self._started):
            process.terminate()
            process.wait(IN_TIME_S)


@contextlib.contextmanager
def a_reader(directory: Path, network: str) -> Iterator[Reader]:
    reader = Reader(directory, network)
    try:
        yield reader
    finally:
        reader.leave()


@pytest.mark.parametrize(
    "pages",
    [
        [
            "python/write-an-agent.md",
            *(f"python/{topic}.md" for topic in TOPICS),
            "reference/agent-details.md",
        ],
        pytest.param(["start/quickstart.md"], marks=pytest.mark.thorough),
        pytest.param(
            ["python/queues.md", "reference/queue-details.md"], marks=pytest.mark.thorough
        ),
        pytest.param(["python/variables.md"], marks=pytest.mark.thorough),
    ],
    ids=lambda pages: pages[0],
)
def test_the_page_leads_to_agents_that_run(tmp_path: Path, network: str, pages: list[str]) -> None:
    with a_reader(tmp_path, network) as reader:
        for page in pages:
            for before, kind, block in BLOCK.findall((DOCS / page).read_text(encoding="utf-8")):
                reader.read(before, kind, block)
