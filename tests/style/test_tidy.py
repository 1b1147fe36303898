"""Rules that no linter checks: banned calls, the order of sets, and the documents."""

from __future__ import annotations

import ast
import importlib
import re
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SOURCES = sorted(
    path
    for package in ("daemon/muster", "protocol/muster_protocol", "simulator/muster_simulator")
    for path in ROOT.glob(f"{package}/**/*.py")
)
MUTANTS = sorted(ROOT.glob("tests/mutants/*.patch"))

WAITS = ("sleep", "sleep_until", "sleep_forever", "move_on_after", "move_on_at", "fail_after",
         "fail_at", "current_time")  # fmt: skip
"""trio's waits that let time pass. `sleep_forever` waits for cancellation only and is allowed."""

CLOCK_FILES = (
    "daemon/muster/base/world.py",
    "simulator/muster_simulator/",
    "daemon/muster/testing/",
    "daemon/muster/worker/",  # a program of its own, which is no part of a simulated node
    "daemon/muster/agents/process/",  # another one
)


def relative(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


def parsed(pattern: str) -> Iterator[tuple[Path, ast.Module]]:
    """The sources whose text has this pattern. To parse all of them takes several seconds."""
    for path in SOURCES:
        if re.search(pattern, text := path.read_text(encoding="utf-8")):
            yield path, ast.parse(text)


def test_every_wait_goes_through_the_clock() -> None:
    """A node is paused in the simulator by its clock; a wait beside it would go on."""
    beside = []
    for path, tree in parsed(rf"trio\.({'|'.join(WAITS)})"):
        if relative(path).startswith(CLOCK_FILES):
            continue
        for node in ast.walk(tree):
            if (
                isinstance(node, ast.Attribute)
                and isinstance(node.value, ast.Name)
                and node.value.id == "trio"
                and node.attr in WAITS
                and node.attr != "sleep_forever"
            ):
                beside.append(f"{relative(path)}:{node.lineno} trio.{node.attr}")
    assert beside == []


@pytest.mark.slow
def test_what_others_write_is_split_at_line_feeds_only() -> None:
    """A mount point, a process or a host may have U+2028 in its name."""
    commands = ("/cli/", "/commands/", "/compose/", "/deps/")
    for_people = (*commands, "base/logs.py", "health/problems.py", "worker/health.py")
    split = [
        f"{relative(path)}:{node.lineno}"
        for path, tree in parsed("splitlines")
        for node in ast.walk(tree)
        if isinstance(node, ast.Attribute)
        and node.attr == "splitlines"
        and not any(name in relative(path) for name in for_people)
    ]
    assert split == []


def test_nothing_iterates_over_a_set() -> None:
    """The order of a set of text or objects differs from process to process."""
    loops = []
    for path, tree in parsed(r"\bin[\s(]+(\{|(frozen)?set\()"):
        for node in ast.walk(tree):
            iterated = node.iter if isinstance(node, ast.For | ast.comprehension) else None
            is_set = isinstance(iterated, ast.Set | ast.SetComp) or (
                isinstance(iterated, ast.Call)
                and isinstance(iterated.func, ast.Name)
                and iterated.func.id in ("set", "frozenset")
            )
            if is_set:
                loops.append(f"{relative(path)}:{iterated.lineno}")  # type: ignore[union-attr]
    assert loops == []


def test_no_source_escapes_the_import_contracts() -> None:
    """The linter skips folders without `__init__.py`, and the packages that only forward names."""
    from muster.entry_points import FORWARDED

    assert [relative(path) for path in SOURCES if not path.with_name("__init__.py").exists()] == []
    stubs = {
        relative(path).removeprefix("daemon/").removesuffix(".py").removesuffix("/__main__")
        for package in ("ground", "programs", "user_agents")
        for path in (ROOT / "daemon/muster" / package).rglob("*.py")
        if path.name != "__init__.py"
    }
    assert {stub.replace("/", ".") for stub in stubs} <= set(FORWARDED)


def test_nobody_pickles() -> None:
    """Except the executor, and where pysyncobj's own module of that name is rebound."""
    pickles = re.compile(r"(import|from) (cloud)?pickle\b|\bpickle\.")
    found = [relative(path) for path in SOURCES if pickles.search(path.read_text("utf-8"))]
    assert found == [
        "daemon/muster/client/batches/pickling.py",
        "daemon/muster/store/raft/rebound.py",
    ]


@pytest.mark.parametrize("patch", MUTANTS, ids=lambda patch: patch.stem)
def test_a_planted_defect_can_be_planted(patch: Path) -> None:
    """A patch whose place was rewritten has to be rewritten with it."""
    command = ["git", "apply", "--check", str(patch)]
    applied = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert applied.returncode == 0, applied.stderr


def test_the_architecture_has_a_row_for_each_folder_of_the_source() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `((?:daemon|protocol|simulator)/[^`]+)/` \|", text, flags=re.MULTILINE)
    roots = (ROOT / "daemon" / "muster", ROOT / "protocol" / "muster_protocol")
    folders = [relative(path.parent) for root in roots for path in root.glob("*/__init__.py")]
    folders.append("simulator/muster_simulator")
    assert sorted(rows) == sorted([*folders, "protocol/muster_protocol"])


def test_the_files_that_the_architecture_names_are_there() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    named = set(re.findall(r"`([\w/]+/\w+\.py)`", text))
    homes = (ROOT, ROOT / "daemon/muster", ROOT / "protocol/muster_protocol")
    assert len(named) > 20
    assert [each for each in sorted(named) if not any((h / each).exists() for h in homes)] == []


@pytest.mark.skipif(not (ROOT / ".git").exists(), reason="only Git knows which folders are ours")
def test_the_architecture_has_a_row_for_each_folder_at_the_top() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `(\w+)/[^`]*` \|", text.split("\n## Folders\n")[1], flags=re.MULTILINE)
    tracked = subprocess.check_output(["git", "ls-files"], cwd=ROOT, text=True)
    assert set(rows) == set(re.findall(r"^(\w+)/", tracked, flags=re.MULTILINE))


def test_the_architecture_lists_the_components_and_which_can_be_replayed() -> None:
    from muster.base.config.schema import component_modules

    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| `\w+` \| `(.+)\.py` \| .+ \| (yes|no) \|$", text, flags=re.MULTILINE)
    listed = [(f"muster.{file.replace('/', '.')}", replayed == "yes") for file, replayed in rows]
    modules = [importlib.import_module(module) for _, module in component_modules()]
    assert listed == [(module.__name__, hasattr(module, "MACHINES")) for module in modules]


def test_the_architecture_draws_the_layers_that_the_linter_checks() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text(encoding="utf-8")
    heading, _, *lines = text.split("\n```\n daemon/muster")[1].split("\n```")[0].split("\n")
    right = len(" daemon/muster") + heading.index("protocol/")
    drawn = {
        "muster": [re.split(" {3,}", line)[0].split() for line in lines],
        "muster_protocol": [line[right:].split() for line in lines if line[right:]],
    }
    linter = tomllib.loads((ROOT / ".importlinter.toml").read_text())["tool"]["importlinter"]
    checked = {
        contract["containers"][0]: [
            [name for name in layer.split(" | ") if name != "__main__"]
            for layer in contract["layers"]
        ]
        for contract in linter["contracts"]
        if "containers" in contract
    }
    assert drawn == checked
    assert not linter.get("exclude_type_checking_imports"), "imports for types count, too"


def test_each_decision_is_in_the_index() -> None:
    index = (ROOT / "docs/internals/decisions/README.md").read_text(encoding="utf-8")
    records = sorted(path.name for path in ROOT.glob("docs/internals/decisions/[0-9]*.md"))
    assert re.findall(r"\]\((\d.*?)\)", index) == records


def test_metrics_are_documented_one_by_one() -> None:
    from muster.health.handlers.metrics import FAMILIES, HISTOGRAMS

    text = (ROOT / "docs/reference/metrics.md").read_text(encoding="utf-8")
    row = r"^\| `(\w+)` \| (\w+) \| (.+?) \| (.*?) \| (.*?) \| (.+?) \|$"
    found = re.findall(row, text, flags=re.MULTILINE)
    rows = [(name, kind, labels, meaning) for name, kind, _, labels, meaning, _ in found]
    expected = [
        (
            family.name + ("_total" if family.is_counter else ""),
            family.kind,
            ", ".join(family.labels),
            family.help,
        )
        for family in FAMILIES
    ]
    expected += [(each.name, "histogram", ", ".join(each.labels), each.help) for each in HISTOGRAMS]
    assert rows == expected
    for name, _, unit, *_ in found:
        for ending in ("bytes", "seconds"):
            is_named = name.removesuffix("_total").endswith(ending)
            assert (unit == ending) == is_named, f"{name}: its unit"


def test_nothing_names_a_package_index() -> None:
    named = []
    for path in [*ROOT.glob("requirements*.lock"), ROOT / "pyproject.toml", ROOT / "Makefile"]:
        if re.search(r"https?://", path.read_text(encoding="utf-8")):
            named.append(relative(path))
    assert named == []


def test_no_docstring_only_points_elsewhere() -> None:
    pointer = re.compile(r'"""(As|As in|As for|See|Like) `[\w.]+`\."""')
    assert [relative(path) for path in SOURCES if pointer.search(path.read_text("utf-8"))] == []
