"""Two jobs and a service share the two stand-in GPUs of n1, with kills and replacements."""

import contextlib
import itertools
import json
import os
import signal
import sys
from pathlib import Path

import psutil
import pytest

from hostkit.host import Service
from hostkit.waiting import until
from testkit.gpus import FIRST, SECOND, stand_in_gpus

HOLDER = Path(__file__).with_name("gpus_holder.py")
JOBS = ("train", "tune")

AGENT = f"""
import runpy

import muster

runpy.run_path({str(HOLDER)!r})["hold"]()


class Model(muster.Agent):
    @muster.action
    def ping(self) -> None: ...
"""
"""It takes its GPUs on import, so a check that saw one would take it, too."""


@pytest.fixture(scope="module")
def cluster(shared_lab):
    with pytest.MonkeyPatch.context() as patch:
        for name, value in stand_in_gpus(shared_lab.work).items():
            patch.setenv(name, value)
        (shared_lab.shared / "model.py").write_text(AGENT)
        (shared_lab.shared / "ledger").touch()
        yield shared_lab.namespaces()


class Programs:
    """The declarations, and what their processes have written to the ledger."""

    _numbers = itertools.count()

    def __init__(self, cluster, *, is_agent=False):
        self.cluster = cluster
        self.host = cluster[0]
        self._is_agent = is_agent
        self._newest = {}

    def declare(self, name, gpus=1):
        run = self._newest[name] = f"{name}-{next(self._numbers)}-{gpus}"
        what = f"-- {sys.executable} -I {HOLDER} {1.5 if name in JOBS else 3_600}"
        if name in JOBS:
            what = f"--once --retry {what}"
        elif self._is_agent:
            what = f"{self.host.shared}/model.py"
        variables = f"-e RUN={run} -e JUDGE={self.host.shared}"
        self.host.run(f"muster run -d --replace --name={name} --gpus={gpus} {variables} {what}")

    def starts(self):
        """Those with GPUs. The check of an agent has none."""
        lines = Path(self.host.shared, "ledger").read_text().split("\n")[:-1]
        return [start for start in map(json.loads, lines) if start["gpus"]]

    def pids(self, name):
        return [each["pid"] for each in self.starts() if each["run"] == self._newest[name]]

    def holders(self, name):
        """The processes of the newest declaration that still run."""
        children = psutil.Process(self.host.node.worker.pid).children(recursive=True)
        return [each for each in children if each.pid in self.pids(name)]

    def await_start(self, name):
        until(lambda: (self.pids if name in JOBS else self.holders)(name), f"{name} gets no GPU")

    def kill(self, name):
        for process in self.holders(name):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
                process.wait()


def grow_and_shrink(programs):
    programs.declare("serve", gpus=2)
    programs.await_start("serve")
    programs.declare("serve")


def cut_power(programs):
    programs.host.cut_power()
    programs.host.boot()


def renumber(programs):
    path = Path(os.environ["STAND_IN_GPUS"])
    path.write_text(json.dumps(json.loads(path.read_text())[::-1]))
    programs.host.signal(Service.WORKER, signal.SIGHUP)


FAULTS = {
    "replaced-service": lambda programs: programs.declare("serve"),
    "grown-service": grow_and_shrink,
    "replaced-job": lambda programs: programs.declare("train"),
    "killed-service": lambda programs: programs.kill("serve"),
    "killed-job": lambda programs: programs.kill("train"),
    "killed-worker": lambda programs: programs.host.crash(Service.WORKER),
    "killed-leader": lambda programs: programs.cluster.leader().crash(Service.DAEMON),
    "power-cut": cut_power,
    "renumbered-gpus": renumber,
}
CASES = [
    pytest.param(*case, marks=pytest.mark.soak if number % 2 else ())
    for number, case in enumerate(itertools.product(("command", "agent"), FAULTS))
]
"""The short form has each fault once."""


@pytest.mark.parametrize(("service", "fault"), CASES)
def test_each_program_gets_its_gpus_and_has_them_to_itself(cluster, service, fault):
    """The fault comes when one job has just started, and the other one waits."""
    programs = Programs(cluster, is_agent=service == "agent")
    programs.declare("serve")
    programs.await_start("serve")
    for job in JOBS:
        programs.declare(job)
    programs.await_start("train")
    FAULTS[fault](programs)
    cluster.leader()
    for name in (*JOBS, "serve"):
        programs.await_start(name)
    # Otherwise, its next declaration would replace it, and keep its GPU.
    until(lambda: not programs.holders("tune"), "tune does not end")
    cluster.run("muster rm serve")

    for start in programs.starts():
        assert not start["taken"]
        assert len({FIRST, SECOND} & set(start["gpus"])) == int(start["run"][-1])


def test_the_judge_notices_a_second_user(cluster):
    """A process that muster has not started takes the service's GPU. This spoils the ledger."""
    programs = Programs(cluster)
    programs.declare("serve")
    programs.await_start("serve")
    variables = f"JUDGE={programs.host.shared} RUN=thief CUDA_VISIBLE_DEVICES={FIRST},{SECOND}"
    cluster.run(f"{variables} {sys.executable} -I {HOLDER} 0")
    assert programs.starts()[-1]["taken"]
