"""The status names each daemon and worker that an upgrade has not restarted."""

import json
import shutil

import pytest

from muster.entry_points import WORKER
from muster.node.commands.local_cluster import launch, wait_for
from testkit.daemons import IN_TIME_S, answer_of, muster
from testkit.releases import ROOT, environment

pytestmark = pytest.mark.integration


def await_outdated(node, *expected):
    def is_as_expected():
        problems = answer_of(node, "status").problems
        found = {f"{each.node} {each.key}" for each in problems if "outdated" in each.key}
        return found == set(expected)

    wait_for(is_as_expected, IN_TIME_S, f"{node.name} does not report exactly {expected}")


def start(node, packages):
    node.start(environment(packages))
    node.worker = launch(WORKER, node.config_path, environ=environment(packages))
    wait_for(lambda: answer_of(node, "programs.list").hosts, IN_TIME_S, "no worker")


def test_new_files_of_the_same_version_show_until_each_process_restarts(make_cluster, tmp_path):
    site = tmp_path / "site"
    shutil.copytree(ROOT / "daemon/muster", site / "muster")
    first, second = make_cluster(2).nodes
    second.start()
    start(first, site)
    await_outdated(first)

    (site / "muster/version.py").unlink()
    shutil.copy(ROOT / "daemon/muster/version.py", site / "muster")
    await_outdated(second, "n1 outdated:daemon", "n1 outdated:worker")
    assert "muster drain n1 && systemctl restart muster-worker" in muster(second, "status")

    first.stop()
    first.start(environment(site))
    await_outdated(first, "n1 outdated:worker")
    first.worker.terminate()
    first.worker.wait()
    first.worker = launch(WORKER, first.config_path, environ=environment(site))
    muster(first, "run", "--name", "app", "--", "sleep", "1000")
    await_outdated(first)


def test_processes_of_release_0_3_show(make_cluster, before_roles):
    (node,) = make_cluster(1).nodes
    start(node, before_roles)
    assert "musterd on n1 runs 0.3.0" in muster(node, "status")
    problems = json.loads(muster(node, "status", "--json"))["problems"]
    assert "outdated:daemon" in [each["key"] for each in problems]
    node.stop()
    node.start()
    await_outdated(node, "n1 outdated:worker")
