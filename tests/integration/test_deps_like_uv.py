"""A project prints the same on a real host as under `uv run`."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
from uv import find_uv_bin

from integration.conftest import fresh_network
from muster.base.uv import OWN_PYTHON
from muster.node.commands.local_cluster import LocalCluster
from testkit.daemons import muster, with_workers
from testkit.layouts import COLOUR, LAYOUTS, TAG, Layout, package
from testkit.wheels import write_index, write_runtime, write_wheel

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("deps-like-uv")]


@pytest.fixture(scope="module")
def indexes(tmp_path_factory):
    main = tmp_path_factory.mktemp("main")
    other = tmp_path_factory.mktemp("other")
    write_runtime(main)
    write_runtime(main, ["cffi", "setuptools", "setuptools-scm"])
    write_runtime(main, ["hatchling", "editables", "poetry-core"])
    for index in (main, other):
        for name, version in [("colour", "1"), ("colour", "2"), ("shape", "1")]:
            write_wheel(index, name, version)
    write_wheel(main, "ahead", "1")
    write_wheel(main, "ahead", "2", tag="py3-none-macosx_11_0_arm64")
    write_wheel(main, "ahead", "3", tag="cp330-cp330-manylinux_2_17_x86_64")
    return {"@MAIN@": write_index(main), "@OTHER@": write_index(other)}


@pytest.fixture(scope="module")
def host(indexes, tmp_path_factory):
    settings = {"worker": {"package_indexes": list(indexes.values())}}
    directory = tmp_path_factory.mktemp("host")
    with LocalCluster(directory, 1, network=fresh_network(), settings=settings) as cluster:
        yield with_workers(cluster)


@pytest.fixture
def create(indexes, tmp_path, monkeypatch):
    """Writes a layout into a new directory, and returns the one in which its command starts."""
    monkeypatch.delenv("PYTHONDONTWRITEBYTECODE", raising=False)  # builds are faster with bytecode
    monkeypatch.delenv("VIRTUAL_ENV", raising=False)
    monkeypatch.setenv("PATH", f"{Path(find_uv_bin()).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("UV_DEFAULT_INDEX", indexes["@MAIN@"])
    monkeypatch.setenv("UV_PYTHON", OWN_PYTHON)
    monkeypatch.setenv("UV_CACHE_DIR", str(tmp_path.parent / "uv-cache"))

    def write(layout, name):
        top = tmp_path / name / "a project"
        words = {**indexes, "@HERE@": top.as_uri()}
        for file, text in layout.files.items():
            (top / file).parent.mkdir(parents=True, exist_ok=True)
            (top / file).write_text(re.sub("@[A-Z]+@", lambda word: words[word[0]], text))
        shell(layout.setup, top)
        return top / layout.directory

    return write


def shell(command, directory):
    return subprocess.check_output(["sh", "-c", command], cwd=directory, text=True)


def result(output):
    (line,) = re.findall(r"(?m)^result: .*", output)
    return line


@pytest.mark.parametrize("name", LAYOUTS)
def test_a_host_prints_what_uv_run_prints(host, create, name):
    layout = LAYOUTS[name]
    # uv keeps the environment of a script by its path, and pytest uses tmp_path again.
    expected = shell(f"uv run {layout.command}", create(layout, f"local-{name}"))
    run = ("run", "--deps", "--once", "--name", name, "--project", str(create(layout, "sent")))
    output = muster(host, *run, "--", layout.command)
    assert result(output) == result(expected)
    assert ("uv lock" in output) == (name == "outdated-lock")


def test_an_agent_finds_the_data_and_the_version_of_its_project(host, create):
    agent = """
import app, muster

class Facts(muster.Agent):
    @muster.action
    def get(self) -> str:
        return str(app.facts())
"""
    files = package("scm", "src", "[tool.setuptools_scm]") | {"agent.py": agent}
    muster(host, "run", "--deps", "--name", "facts", str(create(Layout(files, TAG), "sent")))
    assert "('3.1', ['a rule'])" in muster(host, "call", "facts", "get")


@pytest.mark.parametrize("below", ["", "lib/"])
def test_a_second_deployment_follows_dynamic_dependencies(host, create, monkeypatch, below):
    """uv caches a directory's metadata until its pyproject.toml changes, also offline."""
    monkeypatch.setenv("UV_OFFLINE", "1")
    pyproject = """
[project]
name = "lib"
version = "1"
dynamic = ["dependencies"]
[build-system]
requires = ["setuptools"]
build-backend = "setuptools.build_meta"
[tool.setuptools]
packages = []
dynamic.dependencies = {file = ["needs.in"]}
"""
    main = "import importlib.metadata\nprint('result:', importlib.metadata.version('colour'))"
    files = {f"{below}pyproject.toml": pyproject, "main.py": main}
    project = create(Layout(files | ({"requirements.txt": "./lib"} if below else {})), "sent")
    for version in "12":
        (project / below / "needs.in").write_text(f"colour=={version}")
        run = ("run", "--deps", "--once", "--name", f"dynamic-{len(below)}-{version}")
        assert f"result: {version}" in muster(host, *run, "--project", str(project), "main.py")


def test_a_version_that_needs_the_repository_is_refused(host, create):
    setup = "import os, setuptools\nsetuptools.setup(version=str(int(os.path.exists('.git'))))"
    files = package("setuptools", "src") | {"setup.py": setup}
    files["pyproject.toml"] = files["pyproject.toml"].replace(
        'version = "1.5"', 'dynamic = ["version"]'
    )
    run = ("run", "--deps", "--once", "--project", str(create(Layout(files, TAG), "sent")))
    assert "app 1 gets the version 0" in muster(host, *run, "main.py", code=1)


def test_a_private_package_runs_although_pips_mirror_has_a_namesake(
    host, create, indexes, monkeypatch
):
    """The host lists both indexes, and each has its own build of this version."""
    monkeypatch.delenv("UV_DEFAULT_INDEX")
    monkeypatch.setenv("PIP_INDEX_URL", indexes["@OTHER@"])
    layout = Layout({"requirements.txt": "--index-url @MAIN@\ncolour"} | COLOUR)
    run = ("run", "--deps", "--once", "--name", "private", "--project", str(create(layout, "sent")))
    assert result(muster(host, *run, "main.py")).startswith("result: 2 ('main")
