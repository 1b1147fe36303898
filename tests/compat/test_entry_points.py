"""What one release starts by name, another release still has: see `muster.entry_points`."""

from __future__ import annotations

import importlib.util
import os
import pickle
import re
import subprocess
import sys
from pathlib import Path

import pytest

from compat.test_mixed_programs import ALONE, COUNTER, Upgrade, hosts, today
from compat.test_mixed_releases import assert_nothing_was_skipped
from muster import Number, Program, Task
from muster.entry_points import FORWARDED, UNMOVED, WORKER
from muster.node.commands.local_cluster import ask, launch, wait_for
from testkit.daemons import IN_TIME_S, muster, with_workers
from testkit.releases import COMMITS, RELEASES, ROOT, SHELL, environment

__all__ = ["today"]

STARTED = re.compile(r'-[A-Z]*m"?,? "?(muster\.[\w.]+)')

NOT_ACROSS_RELEASES = {"muster.cli.main", "muster.control.cli.main"}
"""Only `muster dev` and the build of the package start these, within one release."""


@pytest.mark.parametrize("release", RELEASES[1:])
def test_each_module_that_a_release_starts_is_there(release):
    search = ["git", "grep", "-h", "muster\\.", COMMITS[release], "--", "daemon", "systemd"]
    found = subprocess.run(search, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        pytest.skip(f"the commit of {release} is not in this checkout")
    started = {name.rstrip(".") for name in STARTED.findall(found.stdout)}
    assert started & {"muster.worker.agents", "muster.agents.process"}
    assert started - NOT_ACROSS_RELEASES - {*FORWARDED, *FORWARDED.values(), *UNMOVED} == set()
    assert all(map(importlib.util.find_spec, UNMOVED))


@pytest.mark.parametrize("release", RELEASES)
def test_no_package_of_a_release_can_hide_a_module(release):
    """`pip install .` packs what an earlier build has left in `build/`, and a package wins."""
    listing = ["git", "ls-tree", "-r", "--name-only", COMMITS[release], "daemon", "protocol"]
    found = subprocess.run(listing, cwd=ROOT, capture_output=True, text=True, check=False)
    if found.returncode:
        pytest.skip(f"the commit of {release} is not in this checkout")
    packages = [Path(name).parent for name in found.stdout.split() if name.endswith("__init__.py")]
    assert packages
    assert [str(each) for each in packages if (ROOT / each).with_suffix(".py").exists()] == []


@pytest.mark.slow
@pytest.mark.parametrize(("old", "new"), FORWARDED.items())
def test_an_old_name_runs_the_present_module(old, new):
    """Both get arguments that they cannot use, and must end in the same way."""

    def outcome(name):
        command = [sys.executable, "-I", "-m", name]
        if name.endswith(("keeper", "subreaper")):
            command = [sys.executable, "-IS", importlib.util.find_spec(name).origin]
        ended = subprocess.run(
            [*command, "--no-such-option"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        return ended.returncode, ended.stderr.splitlines()[-1:]

    if new == "muster.worker.entry":  # a script imports it
        assert importlib.import_module(old).main is importlib.import_module(new).main
        return
    if new == "muster.worker.leftovers":  # it takes no arguments, and would end this host's units
        assert f'run_module("{new}"' in Path(importlib.util.find_spec(old).origin).read_text()
        return
    code, last_line = outcome(old)
    assert code != 0
    assert "No module named" not in last_line[0]
    assert (code, last_line) == outcome(new)


@pytest.mark.slow
def test_pickles_of_a_recent_release_load(recent):
    values = "muster.Program(task=muster.Task(command=('true',))), muster.Number"
    dump = f"import muster, pickle, sys; pickle.dump(({values}), sys.stdout.buffer)"
    environ = {**os.environ, **environment(recent)}
    pickled = subprocess.check_output([sys.executable, "-c", dump], env=environ)
    assert (b"program_records" in pickled) is (recent.name == "0.3.0")
    program, number = pickle.loads(pickled)
    assert program == Program(task=Task(command=("true",)))
    assert number is Number


def node_of(asked, name):
    """The node on which a program runs; "" if it does not."""
    listed = ask(asked, "programs.list")
    rows = [row for row in listed.programs if row.name == name] if listed else []
    return next((each.node for row in rows for each in row.copies if each.state == "running"), "")


@pytest.mark.integration
@pytest.mark.timeout(600)
def test_workers_of_a_recent_release_run_on_with_todays_files(
    make_cluster, recent, today, tmp_path
):
    cluster = make_cluster()
    upgrade = Upgrade()
    for node in cluster.nodes:
        environ = upgrade.install(node, recent)
        node.start(environ)
        node.worker = launch(WORKER, node.config_path, environ=environ)
    cluster.wait_for_leader()
    first = cluster.nodes[0]
    wait_for(lambda: hosts(first) == 3, IN_TIME_S, "not all hosts run programs")
    script = 'echo "$MUSTER_NODE" >>"$MUSTER_DATA/hosts"' + ALONE.format(tmp_path)
    muster(first, "run", "--name", "app", "--data", "/srv/app", "--", SHELL, "-c", script)
    (tmp_path / "counter.py").write_text(COUNTER)
    muster(first, "run", str(tmp_path / "counter.py"))
    assert muster(first, "call", "counter", "Add") == "1\n"

    upgrade.run(cluster, today)
    assert muster(first, "call", "counter", "Add") == "2\n"

    # The old workers now start today's subreaper, sender, receiver and process of agents.
    for name in ("app", "counter"):
        source = wait_for(lambda name=name: node_of(first, name), IN_TIME_S, f"{name} is down")
        target = next(node for node in cluster.nodes if node.name != source)
        muster(first, "move", name, "--to", target.name)
        assert node_of(first, name) == target.name
        if name == "app":
            ran_on = (target.directory / "data/srv/app/hosts").read_text
            both = f"{source}\n{target.name}\n"
            wait_for(lambda read=ran_on, both=both: read().endswith(both), IN_TIME_S, "no data")
    assert muster(first, "call", "counter", "Add") == "3\n"
    assert "twice" not in (tmp_path / "told").read_text()
    assert_nothing_was_skipped(cluster)


@pytest.mark.integration
def test_an_agent_runs_in_an_environment_with_a_recent_release(make_cluster, recent, tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nPYTHONPATH={recent} exec {sys.executable} "$@"\n')
    python.chmod(0o755)
    version = COUNTER.replace("context.reply(state.sum + 1)", "context.reply(muster.__version__)")
    (tmp_path / "counter.py").write_text(version)
    first = with_workers(make_cluster())
    muster(first, "run", "--python", str(python), str(tmp_path / "counter.py"))
    assert recent.name in muster(first, "call", "counter", "Add")


@pytest.mark.integration
def test_a_worker_of_a_recent_release_runs_agents_with_that_release(make_cluster, recent, tmp_path):
    """Otherwise, the tests of this folder would compare today's agents with themselves."""
    (node,) = make_cluster(1).nodes
    node.start(environment(recent))
    node.worker = launch(WORKER, node.config_path, environ=environment(recent))
    wait_for(lambda: hosts(node) == 1, IN_TIME_S, "the host runs no programs")
    where = COUNTER.replace("context.reply(state.sum + 1)", "context.reply(muster.__file__)")
    (tmp_path / "counter.py").write_text(where)
    muster(node, "run", str(tmp_path / "counter.py"))
    assert str(recent) in muster(node, "call", "counter", "Add")
