"""Run every command in the runbooks of docs/operating, on separate hosts."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import can_make_namespaces
from testkit.site import Site, site
from testkit.transcripts import Step, run_step, steps_of

DOCS = Path(__file__).parents[2] / "docs" / "operating"
FIRST = DOCS / "../start/first-cluster.md"
HOSTS = ["web1", "web2", "web3", "web4"]
TOGETHER = [
    ["hosts", "monitoring"],
    ["backup", "../reference/backup-details", "recovery", "cluster-secret", "upgrade", "discovery"],
]
"""Pages that run one after the other on the same hosts. Each finds a cluster of web1, web2 and web3
that works. Only the last may leave another one."""

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        not can_make_namespaces(), reason="needs root and iproute2, for network namespaces"
    ),
]


@pytest.fixture
def hosts(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Site]:
    number = os.getpid() % 10_000
    with site(tmp_path, f"book{number}", HOSTS) as made:
        yield made


def founding_steps() -> list[Step]:
    """These steps create the cluster for the other pages. The rest of that page needs workers
    under systemd, so tests/acceptance/test_tutorial.py follows it."""
    text = FIRST.read_text()
    until = text.index("\n## 4. ")
    return list(steps_of(text[:until]))


@pytest.mark.parametrize("pages", TOGETHER, ids=lambda pages: Path(pages[0]).name)
def test_runbooks_do_what_they_say(pages: list[str], hosts: Site) -> None:
    for step in founding_steps():
        run_step(hosts, step)
    for page in pages:
        print(f"{page}.md")  # before the line number of a failure
        for step in steps_of((DOCS / f"{page}.md").read_text()):
            run_step(hosts, step)


def test_every_command_of_a_runbook_is_run() -> None:
    """A block of another kind would not be: those may hold output or files, and no command."""
    pages = sorted(page for page in DOCS.glob("*.md") if "```console" in page.read_text())
    run = [DOCS / f"{page}.md" for page in itertools.chain(*TOGETHER)]
    assert pages == sorted(page for page in run if page.parent == DOCS)
    for page in run:
        for kind, block in re.findall(r"```(\w*)\n(.*?)```", page.read_text(), flags=re.DOTALL):
            if kind != "console":
                commands = re.findall(r"^(?:\$ |# )?(?:muster|systemctl) .*$", block, re.MULTILINE)
                assert commands == [], (page.name, commands)
