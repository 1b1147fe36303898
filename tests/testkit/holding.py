"""One node with an agent of each kind that a client can hold something of."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from muster.node.commands.local_cluster import LocalCluster, LocalNode
from testkit.daemons import muster, with_workers

AGENTS = {
    # No lease of a job expires during a test, so one that a consumer has left behind stays.
    "jobs": """
class Jobs(muster.Queue):
    lease_s = 3600.0
    tries = 1000
    backoff = muster.Backoff(first_s=0.001, max_s=0.001)
""",
    "knobs": """
class Knobs(muster.Variable):
    values = [7, 8]
""",
    "talker": """
import asyncio
from collections.abc import AsyncIterator

class Talker(muster.Agent):
    @muster.action
    def echo(self, data: bytes = b"") -> bytes:
        return data

    @muster.action
    async def count(self, to: int) -> AsyncIterator[int]:
        for number in range(to):
            yield number
            await asyncio.sleep(0.01)
""",
}


@contextlib.contextmanager
def node_with_agents(directory: Path, network: str) -> Iterator[LocalNode]:
    """It runs `AGENTS`, and a pool called `pool`."""
    (project := directory / "project").mkdir()
    with LocalCluster(directory / "c", 1, network=network) as cluster:
        node = with_workers(cluster)
        for name, source in AGENTS.items():
            (file := directory / f"{name}.py").write_text(f"import muster\n{source}")
            muster(node, "run", str(file))
        muster(node, "run", "--pool", str(project), "--name", "pool", "--processes", "2")
        yield node
