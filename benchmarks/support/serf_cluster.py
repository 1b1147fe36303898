"""Three serf agents on loopback, to compare with muster's idle nodes.

They encrypt their gossip, and have serf's defaults otherwise: the LAN profile, and no mDNS.
"""

from __future__ import annotations

import base64
import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from muster.node.commands.local_cluster import wait_for
from testkit.resolvers import running

GOSSIP_PORT: Final = 7946
RPC_PORT: Final = 7373


@contextlib.contextmanager
def serf_cluster(directory: Path, network: str) -> Iterator[list[int]]:
    """The pids of three agents that all see each other. Errors: LocalError if they do not."""
    key = base64.b64encode(os.urandom(32)).decode()
    hosts = [f"{network}.{number}" for number in (1, 2, 3)]
    with contextlib.ExitStack() as stack:
        pids = []
        for host in hosts:
            command = [
                "serf", "agent", f"-node={host}", f"-encrypt={key}",
                f"-bind={host}:{GOSSIP_PORT}", f"-rpc-addr={host}:{RPC_PORT}",
                f"-retry-join={hosts[0]}:{GOSSIP_PORT}", "-retry-interval=1s",
            ]  # fmt: skip
            pids.append(stack.enter_context(running((), command, directory / "serf.log")).pid)
        wait_for(lambda: all(alive(host) == 3 for host in hosts), 30.0, "serf is not whole")
        yield pids


def serf_version() -> str:
    output = subprocess.check_output(["serf", "version"], text=True)
    return output.splitlines()[0].removeprefix("Serf v")


def alive(host: str) -> int:
    """How many members this agent sees alive."""
    command = ["serf", "members", "-status=alive", f"-rpc-addr={host}:{RPC_PORT}"]
    return subprocess.run(command, capture_output=True, text=True, check=False).stdout.count(
        "alive"
    )
