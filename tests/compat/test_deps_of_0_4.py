"""Programs with `--deps` across an upgrade from release 0.4.0, whose real code runs here."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from unittest.mock import Mock

import msgspec
import pytest

from compat.conftest import release
from muster.entry_points import ENVIRONMENT_BUILD
from muster.node.commands.local_cluster import wait_for
from muster.scheduler.commands.declaring import declared, from_table
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.layouts import project
from testkit.releases import environment
from testkit.wheels import only_wheels, write_runtime, write_wheel

pytestmark = pytest.mark.integration

SERVICE = """
import pathlib, time, colour

def main():
    place = pathlib.Path(__file__).parent.name
    pathlib.Path({report!r}).write_text(f"{{colour.VERSION}} from {{place}}")
    time.sleep(1000)
"""


def failed_build(app, environ, packages):
    """The reason for which the builder of another release refuses today's lock."""
    table = {"deps": True, "project": str(app), "command": "serve"}
    lock = declared("app", from_table(table), Mock(environ=os.environ))["lock"]
    packages.mkdir()
    done = subprocess.run(
        [sys.executable, "-P", "-m", ENVIRONMENT_BUILD, "0"],
        input=msgspec.msgpack.encode({"packages": str(packages), "lock": lock}),
        env={**os.environ, **environ},
        capture_output=True,
        check=False,
    )
    assert done.returncode == 1
    return done.stdout.decode().splitlines()[-1]


def test_an_old_worker_refuses_a_new_lock_and_a_new_one_builds_an_old_lock(
    make_cluster, tmp_path, tmp_path_factory, monkeypatch
):
    old = environment(release("0.4.0", tmp_path_factory))
    wheels = tmp_path / "wheels"
    write_runtime(wheels)
    write_runtime(wheels, ["setuptools"])
    write_wheel(wheels, "colour", "1")
    for name, value in only_wheels(wheels).items():
        monkeypatch.setenv(name, value)
    app = tmp_path / "app"
    report = tmp_path / "report"
    report.touch()
    (app / "src").mkdir(parents=True)
    (app / "src/app.py").write_text(SERVICE.format(report=str(report)))
    scripts = 'scripts.serve = "app:main"'
    (app / "pyproject.toml").write_text(project("colour", backend="setuptools", more=scripts))
    cluster = make_cluster(size=1, settings={"worker": {"wheel_dirs": [str(wheels)]}})
    run = ("run", "--replace", "--deps", "--project", str(app))

    def expect(text):
        wait_for(lambda: report.read_text() == text, IN_TIME_S, f"it does not report {text}")
        report.write_text("")

    with monkeypatch.context() as patch:
        for name, value in old.items():
            patch.setenv(name, value)
        node = with_workers(cluster)
        muster(node, *run, "serve")
    expect("1 from site-packages")
    write_wheel(wheels, "colour", "2")
    assert "this-program-needs-muster-0.5" in failed_build(app, old, tmp_path / "packages")

    node.worker.terminate()
    node.worker.wait(IN_TIME_S)
    node.kill_host()
    shutil.rmtree(node.directory / "worker-environments")
    with_workers(cluster)
    expect("1 from site-packages")
    muster(node, *run, "serve")
    expect("2 from src")
    muster(node, "rollback", "app", "--yes")
    expect("1 from site-packages")
