"""A project's files are edited while an executor is open."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from types import ModuleType

import pytest

from muster import UsageError
from muster.client.batches.project import LocalProject, code_in

SOURCE = "def feature(): return 1\nclass Model:\n    def score(self): return 1\n"
OTHER_CODE = (lambda: 1000).__code__


@pytest.fixture(params=["edited.py", "src/edited/__init__.py"])
def file(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Path]:
    path = tmp_path / request.param
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(SOURCE)
    monkeypatch.syspath_prepend(tmp_path / "src" if "src" in request.param else tmp_path)
    monkeypatch.delattr(sys, "ps1", raising=False)
    yield path
    sys.modules.pop("edited", None)


@pytest.mark.parametrize(
    "load",
    [
        importlib.reload,
        lambda module: setattr(module.feature, "__code__", OTHER_CODE),
        lambda module: setattr(module.Model.score, "__code__", OTHER_CODE),
    ],
)
def test_a_script_goes_on_until_it_loads_the_edit(
    file: Path,
    tmp_path: Path,
    load: Callable[[ModuleType], object],
    caplog: pytest.LogCaptureFixture,
) -> None:
    module = importlib.import_module("edited")
    project = LocalProject("pool", code_in(tmp_path))
    file.write_text(SOURCE.replace("1", "1000"))
    project.check()
    project.check()
    assert len(caplog.messages) == 1
    load(module)
    for _ in range(2):
        with pytest.raises(UsageError, match="pool has another version of"):
            project.check()


def test_a_first_import_after_the_edit_is_refused(file: Path, tmp_path: Path) -> None:
    project = LocalProject("pool", code_in(tmp_path))
    file.write_text("LIMIT = 2")
    importlib.import_module("edited")
    with pytest.raises(UsageError):
        project.check()


def test_an_interactive_session_is_refused_until_the_edit_is_undone(
    file: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    project = LocalProject("pool", code_in(tmp_path))
    file.write_text("LIMIT = 2")
    with pytest.raises(UsageError):
        project.check()
    file.write_text(SOURCE)
    project.check()
