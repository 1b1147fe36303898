"""examples/chat on three real nodes, with its mock. It runs on n2 and n3, and callers use n1."""

from __future__ import annotations

import contextlib
import runpy
from pathlib import Path

from muster.node.commands.local_cluster import LocalCluster
from testkit.daemons import muster, with_workers
from testkit.file_systems import public_directory

ASSISTANT = Path(__file__).parents[2] / "examples/chat/assistant.py"


def deploy(cluster, model, path, name):
    environ = [f"--env={key}={value}" for key, value in model.environ.items()]
    muster(cluster.nodes[0], "run", str(path), "--name", name, "--on", "n2,n3", *environ)


@contextlib.contextmanager
def running(network):
    """Yields the cluster and the `MockModel`."""
    with (
        public_directory() as directory,
        runpy.run_path(str(ASSISTANT.with_name("mock_model.py")))["MockModel"]() as model,
        LocalCluster(Path(directory), 3, network=network) as cluster,
    ):
        with_workers(cluster)
        deploy(cluster, model, ASSISTANT, "chat")
        yield cluster, model
