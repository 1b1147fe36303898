"""Clusters are shared only if xdist keeps the tests of a group together."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

GROUP = """
import pathlib, pytest

@pytest.mark.xdist_group("one")
@pytest.mark.parametrize("number", range(4))
def test_it(number, worker_id):
    pathlib.Path(__file__).with_name(f"{worker_id}.ran").touch()
"""


def test_the_tests_of_a_group_run_on_one_worker(tmp_path):
    file = tmp_path / "test_group.py"
    file.write_text(GROUP)
    options = "--disable-plugin-autoload -p xdist -n 2 --dist loadgroup"
    (tmp_path / "pytest.ini").touch()
    argv = [sys.executable, "-m", "pytest", *options.split(), f"--basetemp={tmp_path}/tmp", file]
    subprocess.run(argv, cwd=tmp_path, check=True)
    assert len(list(tmp_path.glob("*.ran"))) == 1
