"""Two jobs and a service share two stand-in GPUs, with kills and replacements.

No device may be given out twice, and after each fault all three have to get their GPUs. The service
is a command in the first half, and an agent in the second. Of three hosts, n1 has the GPUs.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any, Final

import psutil

from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.errors import LocalError, MusterError
from testkit.gpus import FIRST, SECOND, stand_in_gpus

HOLDER: Final = Path(__file__).with_name("gpus_holder.py")
JOBS: Final = ("train", "tune")
JOB_S: Final = 1.5
START_TIMEOUT_S: Final = 90.0

AGENT: Final = f"""
import runpy

import muster

runpy.run_path({str(HOLDER)!r})["hold"]()


class Model(muster.Agent):
    @muster.action
    def ping(self) -> None: ...
"""
"""It takes its GPUs on import, so a check that saw one would take it, too."""


class Scenario:
    """The three programs, and the faults."""

    def __init__(self, cluster: LocalCluster) -> None:
        self.cluster = cluster
        self.host = cluster.nodes[0]
        self.is_agent = False
        self.needs: dict[str, int] = {}
        """The GPUs of each declaration, by its $RUN."""
        self._newest: dict[str, str] = {}
        self._agent = cluster.directory / "model.py"
        self._agent.write_text(AGENT)
        self._ledger = cluster.directory / "ledger"
        self._ledger.touch()

    def muster(self, *argv: str) -> str:
        """Errors: LocalError."""
        command = [str(Path(sys.executable).with_name("muster")), *argv]
        environ = {**os.environ, "MUSTER_SOCKET": str(self.host.socket)}
        ended = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
        if ended.returncode:
            raise LocalError(f"muster {argv[0]}: {ended.stderr.strip()}")
        return ended.stdout

    def declare(self, name: str, gpus: int = 1) -> None:
        run = f"{name}-{len(self.needs)}"
        self.needs[run] = gpus
        self._newest[name] = run
        what = ["--", sys.executable, "-I", str(HOLDER), str(JOB_S if name in JOBS else 3_600)]
        if name in JOBS:
            what = ["--once", "--retry", *what]
        elif self.is_agent:
            what = [str(self._agent)]
        variables = ["-e", f"RUN={run}", "-e", f"JUDGE={self.cluster.directory}"]
        self.muster("run", "-d", "--replace", f"--name={name}", f"--gpus={gpus}", *variables, *what)

    def starts(self) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self._ledger.read_text().split("\n")[:-1]]

    def pids(self, name: str) -> list[int]:
        """The processes of a program's newest declaration that have got GPUs."""
        run = self._newest[name]
        return [each["pid"] for each in self.starts() if each["run"] == run and each["gpus"]]

    def holders(self, name: str) -> list[psutil.Process]:
        """Those of them that still run."""
        pids = self.pids(name)
        children = psutil.Process(self.host.worker.pid).children(recursive=True)
        return [each for each in children if each.pid in pids]

    def until_started(self, name: str) -> None:
        find = self.pids if name in JOBS else self.holders
        wait_for(lambda: find(name), START_TIMEOUT_S, f"{name} gets no GPU")

    def kill(self, name: str) -> None:
        for process in self.holders(name):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
                process.wait()

    def replace_service(self) -> None:
        self.declare("serve")

    def grow_and_shrink_service(self) -> None:
        self.declare("serve", gpus=2)
        self.until_started("serve")
        self.declare("serve")

    def replace_job(self) -> None:
        self.declare("train")

    def kill_service(self) -> None:
        self.kill("serve")

    def kill_job(self) -> None:
        self.kill("train")

    def kill_worker(self) -> None:
        self.host.worker.kill()
        self.host.worker.wait()
        self.host.start_worker()

    def kill_leader(self) -> None:
        leader = self.cluster.wait_for_leader()
        leader.kill()
        leader.start()

    def kill_host(self) -> None:
        self.host.kill_host()
        self.host.start_host()

    def renumber_gpus(self) -> None:
        path = Path(os.environ["STAND_IN_GPUS"])
        path.write_text(json.dumps(json.loads(path.read_text())[::-1]))
        self.host.worker.send_signal(signal.SIGHUP)

    def judge_notices_a_thief(self) -> bool:
        """The control: a process that muster has not started takes the service's GPU."""
        variables = {"JUDGE": str(self.cluster.directory), "RUN": "thief"}
        variables["CUDA_VISIBLE_DEVICES"] = f"{FIRST},{SECOND}"
        subprocess.run([sys.executable, "-I", str(HOLDER), "0"], env=variables, check=True)
        return any(each["taken"] for each in self.starts() if each["run"] == "thief")


FAULTS: Final = (
    Scenario.replace_service,
    Scenario.grow_and_shrink_service,
    Scenario.replace_job,
    Scenario.kill_service,
    Scenario.kill_job,
    Scenario.kill_worker,
    Scenario.kill_leader,
    Scenario.kill_host,
    Scenario.renumber_gpus,
)


def play(scenario: Scenario, count: int, rng: random.Random) -> None:
    """Each fault comes when one job has just started, and the other one waits."""
    faults = itertools.cycle(rng.sample(FAULTS, len(FAULTS)))
    for number, fault in enumerate(itertools.islice(faults, count)):
        began = time.monotonic()
        if number == count // 2:
            scenario.muster("rm", "serve")
            scenario.is_agent = True
        if number in (0, count // 2):
            scenario.declare("serve")
            scenario.until_started("serve")
        for job in JOBS:
            scenario.declare(job)
        scenario.until_started("train")
        fault(scenario)
        scenario.cluster.wait_for_leader()
        for name in (*JOBS, "serve"):
            scenario.until_started(name)
        # Otherwise, its next declaration would replace it, and keep its GPU.
        wait_for(lambda: not scenario.holders("tune"), START_TIMEOUT_S, "tune does not end")
        print(f"{fault.__name__.replace('_', ' '):24}{time.monotonic() - began:5.1f} s")


def violations(scenario: Scenario) -> list[str]:
    starts = scenario.starts()
    given = [each for each in starts if each["gpus"]]
    twice = [f"{each['run']} got {each['taken']}, in use" for each in given if each["taken"]]
    wrong = [
        f"{each['run']} got {each['gpus']}"
        for each in given
        if len({FIRST, SECOND} & set(each["gpus"])) != scenario.needs[each["run"]]
    ]
    print(f"{len(given)} starts with GPUs, {len(starts) - len(given)} checks without")
    print(f"{len(twice)} devices were given out twice")
    blind = [] if scenario.judge_notices_a_thief() else ["the judge does not notice a second user"]
    return [*twice, *wrong, *blind]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", type=int, default=2 * len(FAULTS))
    parser.add_argument("--seed", type=int, default=1)
    arguments = parser.parse_args()
    if arguments.faults < 2:
        parser.error("--faults must be at least 2")
    with tempfile.TemporaryDirectory(prefix="muster-gpus-") as name:
        os.environ.update(stand_in_gpus(Path(name)))
        with LocalCluster(Path(name), 3, network="127.0.156") as cluster:
            for node in cluster.nodes:
                node.start_host()
            scenario = Scenario(cluster)
            try:
                cluster.wait_for_leader()
                play(scenario, arguments.faults, random.Random(arguments.seed))
            except MusterError as error:
                print(f"gpus: {error}\n{scenario.host.log()[-2_000:]}", file=sys.stderr)
                return 1
            found = violations(scenario)
    print("\n".join(found) or "each program got its GPUs, and had them to itself")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main())
