"""Hosts for the daemons, each with a namespace, a small disk and a wall clock of its own."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from hostkit.disks import Disk
from hostkit.network import Lan, lan
from muster.node.commands.local_cluster import LocalCluster, LocalNode, Settings
from muster_protocol.store.raft.seat_policy import REPLACE_TIMEOUT_S
from testkit.hosts import LanHost
from testkit.wall_clock import WallClock, clean_up

DISK_BYTES: Final = 160 * 1024 * 1024
"""The size of each disk: enough for two flight records, some segments and snapshots. The rest is so
large that a daemon considers a full disk usable again as soon as the ballast is removed
(`muster.base.disk_space`)."""

IMAGE_BYTES: Final = 400 * 1024 * 1024
"""The size of a disk with ext4, which needs some space itself."""


@dataclass(frozen=True, slots=True)
class Shape:
    """How many hosts there are, how many of them vote, and when a silent one is replaced."""

    size: int
    voters: int
    replace_after_s: float
    has_witness: bool = False
    """Whether the last node is a witness. It is one of the voters."""

    @property
    def has_spares(self) -> bool:
        return self.size > self.voters

    def __str__(self) -> str:
        witness = ", one as a witness" if self.has_witness else ""
        return (f"{self.size} nodes, {self.voters} of them vote{witness}, "
                f"who is silent for {self.replace_after_s:.0f} s is replaced")  # fmt: skip


SHAPES: Final = (
    Shape(5, 5, REPLACE_TIMEOUT_S),
    Shape(5, 3, 10.0),
    Shape(6, 5, 10.0),
    Shape(5, 5, REPLACE_TIMEOUT_S, has_witness=True),
    Shape(3, 3, REPLACE_TIMEOUT_S, has_witness=True),
)
"""One cluster without spare nodes, two in which a spare node soon replaces a silent voter, and two
with a witness. Ten seconds are the shortest delay that the settings allow."""


class Hosts:
    """The cluster, and changes of each node's host."""

    def __init__(self, cluster: LocalCluster, network: Lan, shape: Shape) -> None:
        self.cluster = cluster
        self.network = network
        self.shape = shape
        self.clocks = {node.name: WallClock(node.directory / "clock") for node in cluster.nodes}
        self.of: dict[LocalNode, LanHost] = {}
        self._pids: list[int] = []

    @property
    def nodes(self) -> list[LocalNode]:
        return self.cluster.nodes

    def number(self, node: LocalNode) -> int:
        return self.nodes.index(node) + 1

    def start(self, node: LocalNode) -> None:
        """Start the daemon, if it does not run."""
        if not node.is_running:
            node.start()
            self._pids.append(node.pid)

    def forget_clocks(self) -> None:
        """Clean up after the wall clocks. Call this when no daemon runs any more."""
        for pid in self._pids:
            clean_up(pid)

    def keep_logs(self, beside: Path) -> str:
        """Copy what the daemons logged beside that file. Returns the copies' names."""
        copies = [beside.with_suffix(f".{node.name}.log") for node in self.nodes]
        for node, copy in zip(self.nodes, copies, strict=True):
            shutil.copyfile(node.log_path, copy)
        return " ".join(str(copy) for copy in copies)


@contextlib.contextmanager
def hosts(
    directory: Path,
    shape: Shape,
    *,
    name: str = "nemesis",
    more: Settings | None = None,
    with_image: Collection[str] = (),
) -> Iterator[Hosts]:
    """Create the hosts with their network and disks, and remove everything at the end. `name`: for
    the network; no two have the same. `more`: settings of all nodes. `with_image`: the nodes whose
    disks can stall. The others are in memory."""
    settings: dict[str, Mapping[str, object]] = {
        "cluster": {"voters": shape.voters, "replace_voter_after_s": shape.replace_after_s},
        "log": {"format": "json"},
    }
    for section, keys in (more or {}).items():
        settings[section] = {**settings.get(section, {}), **keys}
    with lan(f"{name}-{os.getpid()}", shape.size) as network:
        cluster = LocalCluster(
            directory,
            shape.size,
            founders=shape.voters - shape.has_witness,
            has_witness=shape.has_witness,
            network=network.network,
            settings=settings,
        )
        made = Hosts(cluster, network, shape)
        with contextlib.ExitStack() as stack:
            stack.callback(made.forget_clocks)
            for node in cluster.nodes:
                node.prefix = network.prefix(made.number(node)) + made.clocks[node.name].prefix()
                image = directory / f"{node.name}.disk" if node.name in with_image else None
                size_bytes = IMAGE_BYTES if image else DISK_BYTES
                disk = Disk(node.directory / "state", size_bytes, image=image)
                stack.callback(disk.close)
                disk.path.chmod(0o700)
                made.of[node] = LanHost(network, node, disk)
            stack.enter_context(cluster)
            for host in made.of.values():
                stack.callback(host.release_disk)  # or its daemon could not end
            yield made
