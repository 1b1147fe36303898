"""A model with its own weights is deployed remotely, fails over, is rolled back and is restored.

The client has only the HTTPS addresses and a token. Its weights are a snapshot as Hugging Face
caches it, and are deleted after each deployment. At each step, the output of `sha256sum` inside the
running agent has to equal that on the client.
"""

import json
import os
import random
import shutil
import subprocess
import sys

from hostkit import faults
from hostkit.cluster import each
from hostkit.host import Service, execute
from hostkit.lab import GIB, SERVICES
from hostkit.waiting import until
from testkit.api_shop import new_token
from testkit.memory_limits import memory_mib

MEMORY_MIB_MAX = 150
"""This limit holds for a client, and for each of muster's own processes."""

MEASURED = f"""
import resource, subprocess, sys
subprocess.run([sys.executable, "-m", "muster.control.cli.main", *sys.argv[1:]], check=True)
peak_mib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024
assert peak_mib <= {MEMORY_MIB_MAX}, peak_mib
"""
"""Runs `muster`. A child of the test itself would inherit the peak of pytest."""

SUMS = "find -L . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum"

AGENT = f"""
import os, subprocess
import muster

class Embed(muster.Agent):
    @muster.resource
    def sums(self) -> str:
        return subprocess.check_output({SUMS!r}, shell=True, cwd=muster.artifact("model")).decode()

    @muster.action(read_only=True)
    def loaded(self) -> list[str]:
        return [os.environ["MUSTER_NODE"], self.sums]
"""


def remote_muster(cluster):
    """Runs the commands of an administrator on another machine."""
    for host in cluster:
        with host.network():
            host.node.wait_for_api()
    environ = os.environ | {
        "MUSTER_ADDRESS": ",".join(host.node.api_url for host in cluster),
        "MUSTER_TOKEN": new_token(cluster[0].node, "laptop", "admin"),
    }

    def muster(arguments):
        code, output = execute([sys.executable, "-c", MEASURED, *arguments.split()], environ, 1800)
        assert code == 0, output
        return output

    return muster


def deploy(lab, muster, seed):
    """Returns the checksums of the weights, and whether they were sent."""
    project = lab.work / "embed"
    (snapshot := project / "cache/snapshots/main").mkdir(parents=True)
    (project / "agent.py").write_text(AGENT)
    (snapshot / "config.json").write_text(json.dumps({"seed": seed}))
    numbers = random.Random(seed)
    for shard in range(2):
        with (project / f"cache/{shard}").open("wb") as file:
            file.writelines(numbers.randbytes(2**19) for _ in range(lab.size(20, 1024)))
        (snapshot / f"model-{shard}.safetensors").symlink_to(f"../../{shard}")
    sums = subprocess.check_output(["sh", "-c", SUMS], cwd=snapshot, text=True)
    output = muster(f"run {project} --replace --artifact model={snapshot}")
    shutil.rmtree(project)
    assert "sent its code" not in output, "the weights were packed into the code, too"
    return sums, "sent the artifact" in output


def host_with(cluster, sums):
    """The host of the agent, which must have loaded these files."""
    with cluster.up.client() as client:
        name, loaded = client.agent("embed").call("loaded", timeout_s=300)
    assert loaded == sums
    return cluster.named(name)


def check_memory(host):
    for process in (host.node.process, host.node.worker, host.node.keeper, host.node.api):
        assert process.poll() is not None or memory_mib(process.pid, "VmHWM") <= MEMORY_MIB_MAX


def test_weights_are_deployed_remotely_fail_over_roll_back_and_are_restored(lab):
    def fetches():
        return [host.log().count("files.fetched") for host in cluster]

    cluster = lab.namespaces(services=(*SERVICES, Service.API), disk_bytes=16 * GIB)
    muster = remote_muster(cluster)
    first, was_sent = deploy(lab, muster, 1)
    assert was_sent
    assert deploy(lab, muster, 1) == (first, False)
    host_with(cluster, first)
    second, _ = deploy(lab, muster, 2)
    until(lambda: fetches() == [2, 2, 2], "not all hosts fetch ahead", 300)
    each(cluster, check_memory)

    with faults.POWER_CUT(host_with(cluster, second)):
        host_with(cluster, second)
        muster("rollback embed --yes")
        host_with(cluster, first)
        assert fetches() == [2, 2, 2], "the failover or the rollback has fetched something"
        muster(f"backup {lab.shared}/backups")
        each(cluster, check_memory)
    (backup,) = (lab.shared / "backups").iterdir()
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=backup, check=True)

    for host in cluster:
        host.lose_disks()
        host.configure("cluster", bootstrap_expect=0)
        host.services = SERVICES
    new = cluster.without(cluster[2])
    restore = f"restore {backup} --config {new[0].config} --yes --socket {new[0].socket}"
    muster(restore)
    each(new, lambda host: host.boot())
    until(lambda: new.json("muster status").get("members_alive") == 2, "the new hosts do not meet")
    muster(restore)
    host_with(new, first)
    new.run("muster rollback embed --to 2 --yes")
    host_with(new, second)
    each(new, check_memory)
