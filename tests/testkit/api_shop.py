"""Agents and a queue for the tests of the HTTP API."""

from __future__ import annotations

from pathlib import Path

from muster.node.commands.local_cluster import LocalCluster, LocalNode
from testkit.daemons import muster, with_workers

SOURCES = {
    "cart": """
import msgspec
import muster

class Items(msgspec.Struct):
    items: list[str] = []

class Cart(muster.Agent):
    keyed = True
    state: Items

    @muster.action
    def add(self, item: str = "tea") -> list[str]:
        if item == "gold":
            raise muster.Refused("sold-out", "there is no gold left")
        self.state.items = [*self.state.items[-9:], item]
        return self.state.items

    @muster.action
    def odd(self) -> dict:
        return {1: b"\\xff", None: float("nan"), (1, 2): 2**64 - 1}

    @muster.action
    def huge(self) -> int:
        return 10**30

    @muster.action
    def surrogate(self) -> str:
        return "\\ud800"

    @muster.action
    def fail(self) -> None:
        raise ValueError("a bug")
""",
    "counter": """
import msgspec
import muster

class Count(msgspec.Struct):
    count: int = 0

class Counter(muster.Agent):
    state: Count

    @muster.action
    def add(self) -> int:
        self.state.count += 1
        return self.state.count
""",
    "mails": """
import muster

class Mails(muster.Queue):
    tries = 2
""",
}


def start_shop(cluster: LocalCluster, directory: Path) -> LocalNode:
    """Start all hosts of a cluster that has the API, and run `SOURCES`. Returns the first node."""
    first = with_workers(cluster)
    for name, source in SOURCES.items():
        (directory / f"{name}.py").write_text(source)
        muster(first, "run", str(directory / f"{name}.py"))
    for node in cluster.nodes:
        node.wait_for_api()
    return first


def new_token(node: LocalNode, name: str, role: str, *only: str) -> str:
    with node.client() as client:
        return str(client.call("tokens.create", name=name, role=role, only=[*only]).token)
