"""A model with its own weights is deployed remotely, fails over, is rolled back and is restored.

Run by `make acceptance NAME=weights FULL=1`. The client has only the HTTPS addresses and a token.
Its weights are a snapshot as Hugging Face caches it, and are deleted after each deployment. At each
step, the output of `sha256sum` inside the running agent has to equal that on the client.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from testkit.daemons import with_workers

MUSTER: Final = (sys.executable, "-m", "muster.control.cli.main")
TIMEOUT_S: Final = 300.0
MEMORY_MIB_MAX: Final = 150

SUMS: Final = "find -L . -type f -print0 | LC_ALL=C sort -z | xargs -0 sha256sum"

AGENT: Final = f"""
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


@contextlib.contextmanager
def step(what: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{time.monotonic() - began:6.1f} s  {what}", flush=True)


def command(environ: dict[str, str], *argv: object) -> str:
    """The output of a command that has to succeed."""
    done = subprocess.run(
        [*MUSTER, *map(str, argv)],
        env=os.environ | environ,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def local(node: LocalNode) -> dict[str, str]:
    return {"MUSTER_SOCKET": str(node.socket)}


def remote(cluster: LocalCluster) -> dict[str, str]:
    """The environment of an administrator on another machine."""
    create = ("token", "create", "laptop", "--role", "admin")
    token = command(local(cluster.nodes[0]), *create).split()[0]
    for node in cluster.nodes:
        node.wait_for_api()
    return {"MUSTER_ADDRESS": ",".join(n.api_url for n in cluster.nodes), "MUSTER_TOKEN": token}


def deploy(laptop: dict[str, str], project: Path, mib: int, seed: int) -> tuple[str, bool]:
    """Returns the checksums of the weights, and whether they were sent."""
    snapshot = project / "cache/snapshots/main"
    snapshot.mkdir(parents=True)
    (project / "agent.py").write_text(AGENT)
    (snapshot / "config.json").write_text(json.dumps({"seed": seed}))
    rng = random.Random(seed)
    for shard in range(2):
        with (project / f"cache/{shard}").open("wb") as file:
            file.writelines(rng.randbytes(2**19) for _ in range(mib))
        (snapshot / f"model-{shard}.safetensors").symlink_to(f"../../{shard}")
    sums = subprocess.check_output(["sh", "-c", SUMS], cwd=snapshot, text=True)
    with step(f"deploy {mib} MiB with seed {seed}"):
        output = command(laptop, "run", project, "--replace", "--artifact", f"model={snapshot}")
    shutil.rmtree(project)
    assert "sent its code" not in output, "the weights were packed into the code, too"
    return sums, "sent the artifact" in output


def host_with(cluster: LocalCluster, sums: str) -> LocalNode:
    """The host of the agent, which must have loaded these files."""
    with cluster.running()[0].client(TIMEOUT_S) as client:
        name, loaded = client.agent("embed").call("loaded", timeout_s=TIMEOUT_S)
    assert loaded == sums, f"{name} has loaded\n{loaded}in place of\n{sums}"
    return next(node for node in cluster.nodes if node.name == name)


def fetches(cluster: LocalCluster) -> list[int]:
    return [node.log().count("files.fetched") for node in cluster.nodes]


def run(old: LocalCluster, new: LocalCluster, directory: Path, mib: int) -> None:
    """`old` has an API. `new` has no founders. Errors: AssertionError."""
    with_workers(old)
    laptop = remote(old)
    first, was_sent = deploy(laptop, directory / "embed", mib, 1)
    assert was_sent
    assert deploy(laptop, directory / "embed", mib, 1) == (first, False)
    host_with(old, first)
    second, _ = deploy(laptop, directory / "embed", mib, 2)
    wait_for(lambda: fetches(old) == [2, 2, 2], TIMEOUT_S, "not all hosts fetch ahead")
    with step("fail over"):
        host_with(old, second).kill_host()
        host_with(old, second)
    with step("roll back"):
        command(laptop, "rollback", "embed", "--yes")
        host_with(old, first)
    assert fetches(old) == [2, 2, 2], "the failover or the rollback has fetched something"
    with step("back up, with one host dead"):
        command(laptop, "backup", directory / "backups")
    (backup,) = (directory / "backups").iterdir()
    subprocess.run(["sha256sum", "--check", "--quiet", "SHA256SUMS"], cwd=backup, check=True)
    for node in old.nodes:
        node.kill_host()
        shutil.rmtree(node.directory)

    shutil.copy(old.secret_file, new.secret_file)
    founder = new.nodes[0]
    restore = ("restore", backup, "--config", founder.config_path, "--yes")
    command(local(founder), *restore)
    for node in new.nodes:
        node.start_host()
    wait_for(lambda: (s := ask(founder, "status")) and s.members_alive == new.size, 60, "no hosts")
    with step("restore on new hosts"):
        command(local(founder), *restore)
        host_with(new, first)
    with step("return to the second version there"):
        command(local(founder), "rollback", "embed", "--to", "2", "--yes")
        host_with(new, second)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mib", type=int, default=1024, help="needs 15 times as much in TMPDIR")
    args = parser.parse_args()
    network = f"127.{30 + os.getpid() % 200}"
    with (
        tempfile.TemporaryDirectory(prefix="weights-") as directory,
        LocalCluster(Path(directory, "old"), 3, has_api=True, network=f"{network}.251") as old,
        LocalCluster(Path(directory, "new"), 2, founders=0, network=f"{network}.252") as new,
    ):
        run(old, new, Path(directory), args.mib)
    peak_mib = resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss // 1024
    print(f"the largest client or daemon had {peak_mib} MiB of memory")
    assert peak_mib <= MEMORY_MIB_MAX
    print("no violation")


if __name__ == "__main__":
    main()
