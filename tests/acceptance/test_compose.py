"""`muster import-compose` reads projects as Docker Compose does."""

import os
from pathlib import Path

import pytest

from acceptance.compose_judge import SHELL, differences, docker_compose, judge, reference
from testkit.commandline import muster
from testkit.compose_projects import write_project

pytestmark = pytest.mark.skipif(
    docker_compose() is None, reason="needs docker-compose 2 or later, such as conda-forge's"
)


@pytest.mark.parametrize("seed", range(100))
def test_a_random_project_is_read_as_compose_reads_it(tmp_path, seed):
    assert judge(write_project(tmp_path, seed)) == ("taken", [])


@pytest.mark.soak
def test_of_many_projects_none_is_misread_and_most_are_taken(tmp_path):
    """With PROJECTS=DIR, it takes each DIR/*/compose.yaml instead of random ones."""
    if folder := os.environ.get("PROJECTS"):
        projects = [file.parent for file in Path(folder).resolve().glob("*/compose.yaml")]
    else:
        projects = [write_project(tmp_path, seed) for seed in range(100, 1_000)]
    verdicts = {project.name: judge(project) for project in projects}
    others = {name: verdict for name, verdict in verdicts.items() if verdict.outcome != "taken"}
    assert not {name: each.lines for name, each in others.items() if each.outcome == "misread"}
    assert len(others) < 0.2 * len(projects), others


def test_the_judge_misses_no_line_of_a_member(tmp_path):
    project = write_project(tmp_path, 5)
    expected = reference(project)
    assert isinstance(expected, dict)
    text = muster("import-compose", str(project / "compose.yaml"), environ=SHELL).out
    assert not differences(project, expected, text)
    lines = text.splitlines()
    required = ("name =", "image =", "stop-after =", "[", "]", "#")
    start = next(at for at, line in enumerate(lines) if line.startswith("[["))
    removable = [
        at
        for at in range(start, len(lines))
        if lines[at] and not lines[at].startswith(required) and not lines[at].endswith("[")
    ]
    assert len(removable) > 30
    for at in removable:
        damaged = "\n".join(lines[:at] + lines[at + 1 :])
        assert differences(project, expected, damaged), lines[at]
    assert differences(project, expected, text.replace("\n# - ", "\n# "))
