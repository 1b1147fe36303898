"""The manual has an order, its links lead somewhere, and its commands exist."""

from __future__ import annotations

import argparse
import re
import shlex
import shutil
from pathlib import Path

import pytest

from deviations.table import DEVIATIONS
from muster.control.cli.main import complete_parser
from testkit.builds import a_script

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs"
PAGES = sorted([*ROOT.glob("*.md"), *DOCS.rglob("*.md"), *ROOT.glob("examples/**/*.md")])
FENCED = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
NAMED = re.compile(r"\bdocs/[\w/-]+\.(?:md|yml|json)(?:#[\w-]+)?")

RELEASED = """
agents.md benchmarks.md components.md consistency.md data.md exit-codes.md experiments.md
library.md locks.md metrics.md programs.md queues.md recovery.md shared.md votes.md
operating/alarms.md operating/alerts.yml operating/backup.md operating/doctor.md
operating/grafana.json operating/monitoring.md operating/systemd.md operating/worker.md
access.md batches.md dependencies.md operating/api.md operating/events.md quickstart.md remote.md
reference/signals.md values.md
"""
"""The pages that help texts, messages, units and alert rules of earlier releases name."""

RELEASED_ALERTS = """
AgentDown AgentRestarts BusyLoop Degraded DiskNearlyFull Down EventsLost FollowerBehind
FrequentElections MemberFailed NoLeader NotFounded NotQuorate OneMoreLossStops ReadOnly
RefusedPackets SeveralBuilds SlowDisk StatesDiverged TooFewVoters TwoLeaders VotingSuspended
WitnessCalled WritesRefused
"""
"""Installed alert rules link to the section of each in operating/alarms.md."""


def prose_of(page: Path) -> str:
    return FENCED.sub("", page.read_text(encoding="utf-8"))


def links_of(page: Path) -> list[str]:
    text = re.sub(r"`[^`]*`", "", prose_of(page))
    return [link for link in re.findall(r"\]\(([^)\s]+)\)", text) if "://" not in link]


def anchors_of(page: Path) -> set[str]:
    """As GitHub makes them. `make docs` checks those of the site."""
    headings = re.findall(r"^#+ (.*)$", prose_of(page), flags=re.MULTILINE)
    return {re.sub(r"[^\w -]", "", each.lower()).replace(" ", "-") for each in headings}


def leads_somewhere(link: str, start: Path) -> bool:
    """`start`: the page with the link, or the folder from which the link counts."""
    path, _, anchor = link.partition("#")
    folder = start if start.is_dir() else start.parent
    target = folder / path if path else start
    return target.is_file() and (not anchor or anchor in anchors_of(target))


def test_each_link_leads_to_a_file_and_its_heading() -> None:
    links = [(page, link) for page in PAGES for link in links_of(page)]
    assert len(links) > 500
    broken = [f"{page}: {link}" for page, link in links if not leads_somewhere(link, page)]
    assert broken == []


def test_the_pages_that_the_product_names_exist() -> None:
    folders = ("daemon", "protocol", "simulator/muster_simulator", "systemd", "configs")
    files = [path for folder in folders for path in (ROOT / folder).rglob("*") if path.is_file()]
    files.append(DOCS / "operating/alerts.yml")
    texts = [path.read_text() for path in files if path.suffix not in (".pyc", ".so")]
    named = {link for text in texts for link in NAMED.findall(text)}
    assert len(named) > 30
    assert sorted(link for link in named if not leads_somewhere(link, ROOT)) == []


def test_the_shipped_manual_has_the_pages_that_earlier_releases_name(tmp_path, monkeypatch) -> None:
    redirects = a_script("redirects", monkeypatch).redirects()
    shipped = shutil.copytree(DOCS, tmp_path / "docs")
    for name, text in redirects.items():
        assert not (ROOT / name).exists(), "its redirect would replace this page"
        (tmp_path / name).write_text(text, encoding="utf-8")
    alerts = [f"operating/alarms.md#muster{name.lower()}" for name in RELEASED_ALERTS.split()]
    links = [(link, shipped) for link in [*RELEASED.split(), *alerts]]
    links += [(link, tmp_path / name) for name in redirects for link in links_of(tmp_path / name)]
    assert [each for each in links if not leads_somewhere(*each)] == []


def test_make_docs_notices_a_site_without_a_redirect(tmp_path, monkeypatch) -> None:
    redirects = a_script("redirects", monkeypatch)
    (tmp_path / "docs").mkdir()
    for name in ("votes.html", "locks.html"):
        (tmp_path / "docs" / name).write_text('It has moved to <a href="python/votes.html">')
    assert set(redirects.MOVED) - set(redirects.missing_from(tmp_path)) == {"votes.md"}


def test_the_contents_are_the_only_file_directly_in_docs() -> None:
    assert [path.name for path in DOCS.glob("[!.]*") if path.is_file()] == ["README.md"]


def test_the_contents_and_the_site_list_each_page_in_the_same_order() -> None:
    index = DOCS / "README.md"
    listed = [(DOCS / link).resolve() for link in links_of(index)]
    folder = DOCS / "internals/decisions"
    decisions = [folder / link for link in links_of(folder / "README.md")]
    assert set(DOCS.rglob("*.md")) - {index, *listed, *decisions} == set()

    navigation = re.findall(
        r"- [^:\n]+: (\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE
    )
    assert [ROOT / page for page in navigation if ROOT / page in listed] == listed


@pytest.mark.parametrize(
    ("pattern", "count"),
    [
        (r"(\d+) (?:patches|\[?planted defects)", len(list(ROOT.glob("tests/mutants/*.patch")))),
        (r"from Raft in\s+\[?(\d+) ways", len(DEVIATIONS)),
    ],
    ids=["planted defects", "deviations"],
)
def test_a_count_in_the_manual_is_current(pattern: str, count: int) -> None:
    pages = [page for page in PAGES if page.name != "CHANGELOG.md"]
    assert {int(found) for page in pages for found in re.findall(pattern, prose_of(page))} == {
        count
    }


def test_two_sites_shows_the_file_of_its_example() -> None:
    page = (DOCS / "start/two-sites.md").read_text(encoding="utf-8")
    ((name, shown),) = re.findall(r"```yaml\n# (\S+)\n(.*?)```", page, flags=re.DOTALL)
    assert (ROOT / "examples/two-sites" / name).read_text(encoding="utf-8") == shown


def test_the_guides_stay_short() -> None:
    """Words count as in `wc -w`. STYLE.md says what belongs in the reference instead."""
    folders = ("start", "programs", "python", "operating")
    guides = [page for folder in folders for page in (DOCS / folder).glob("*.md")]
    assert len(guides) > 50
    assert sum(len(page.read_text(encoding="utf-8").split()) for page in guides) <= 42_000


def test_no_example_kills_processes_by_a_pattern() -> None:
    assert [page for page in PAGES if re.search(r"\b(pkill|killall)\b", page.read_text())] == []


def unknown_commands(pattern: str, files: list[Path]) -> set[str]:
    """The commands that `muster` lacks. `pattern` matches the text before each."""
    top = complete_parser()

    def exists(words: list[str], parser: argparse.ArgumentParser) -> bool:
        if not words or parser._subparsers is None:
            return True
        choices = parser._subparsers._group_actions[0].choices
        return words[0] in choices and exists(words[1:], choices[words[0]])

    text = "".join(path.read_text(encoding="utf-8") for path in files)
    named = set(re.findall(pattern + r"muster ([a-z][a-z-]*(?: [a-z][a-z-]*)?)", text))
    assert len(named) > 10
    return {command for command in named if not exists(command.split(), top)}


def test_the_commands_that_the_manual_names_exist() -> None:
    assert unknown_commands("`", PAGES) == set()


def test_the_commands_that_problems_recommend_exist() -> None:
    patterns = ("daemon/**/*problem*.py", "protocol/**/*problem*.py", "protocol/*/health/*.py")
    files = [path for pattern in patterns for path in ROOT.glob(pattern)]
    prose = {"keeps it", "raft shows"}
    assert unknown_commands(r'(?:[:,;] |["`])', files) <= prose


README = (ROOT / "README.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("command", re.findall(r"`muster (\w[^`]*)`", README))
def test_a_command_of_the_readme_is_valid(command: str) -> None:
    word, *rest = shlex.split(command)
    (words,) = complete_parser()._subparsers._group_actions
    assert words.choices[word].parse_args(rest) is not None  # it raises for a wrong one


def test_the_agent_of_the_readme_counts() -> None:
    (source,) = re.findall(r"```python\n(.*?)```", README, flags=re.DOTALL)
    names = {"__name__": "counter"}
    exec(compile(source, "README.md", "exec", dont_inherit=True), names)
    counter = names["Counter"]()
    assert [counter.add(amount=3), counter.add()] == [3, 4]
