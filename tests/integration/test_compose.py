"""`muster import-compose` reads random projects as Docker Compose does."""

from __future__ import annotations

from pathlib import Path

import pytest

from acceptance import catalog, compose
from testkit.commandline import muster
from testkit.compose_projects import write_project

pytestmark = [pytest.mark.integration, pytest.mark.thorough]


@pytest.fixture(autouse=True)
def _needs_compose() -> None:
    if why := catalog.lacking("compose"):
        pytest.skip(why)


@pytest.mark.parametrize("seed", range(50))
def test_a_random_project_is_read_as_compose_reads_it(tmp_path: Path, seed: int) -> None:
    assert compose.judge(write_project(tmp_path, seed)) == ("taken", [])


def test_the_judge_misses_no_line_of_a_member(tmp_path: Path) -> None:
    project = write_project(tmp_path, 5)
    expected = compose.reference(project)
    assert isinstance(expected, dict)
    text = muster("import-compose", str(project / "compose.yaml"), environ=compose.SHELL).out
    assert not compose.differences(project, expected, text)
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
        assert compose.differences(project, expected, damaged), lines[at]
    assert compose.differences(project, expected, text.replace("\n# - ", "\n# "))
