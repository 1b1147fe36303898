"""What `muster` reports on both sides of a partition: see the stories in `splits.txt`.

A line in brackets is what happens: `(n1 | n2 n3)` cuts n1 off, `(n1 x n2)` only the connection
between these two, `(n1 > n2)` only the packets from n1 to n2. `(n3 dies)` kills its daemon.
`(heal)` ends all that. Then some time passes, and more with `(later)`.

`REWRITE=1 pytest ...` writes all output anew, and `git diff` shows what has changed.
"""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path

import pytest
import trio

from muster.control.cli.render import Table
from muster.health.commands.status import status_view
from muster.store.commands.partition import HistoryResult, history_view, partition_view
from muster_protocol.health.outages import PartitionHistory
from testkit.control import ask
from testkit.node_cluster import NodeCluster, SimNode, node_cluster

STORIES = Path(__file__).with_name("splits.txt")
VIEWS = {"status": status_view, "partition": partition_view}
SETTLED_S = 15.0
"""A member has failed after 10 s, and a connection is known to be broken."""

AGE = re.compile(r"\d+(\.\d)? (s|min)( ago)?\b")


def stories() -> dict[str, list[str]]:
    """The lines of each story, by its title."""
    parts = re.split(r"^== (.*)\n", STORIES.read_text(encoding="utf-8"), flags=re.MULTILINE)
    return {
        title: body.strip().splitlines()
        for title, body in zip(parts[1::2], parts[2::2], strict=True)
    }


def happen(cluster: NodeCluster, what: str) -> None:
    """Do this to the network."""
    hosts = {sim.name: sim.host.ip for sim in cluster.nodes}
    if way := re.fullmatch(r"(\w+) ([x>]) (\w+)", what):
        cluster.fabric.cut(hosts[way[1]], hosts[way[3]], one_way=way[2] == ">")
        return
    sides = [side.split() for side in what.split("|")]
    for one, other in itertools.combinations(sides, 2):
        for pair in itertools.product(one, other):
            cluster.fabric.cut(*(hosts[name] for name in pair))


def history(sim: SimNode) -> list[str]:
    """What `muster partition --history` prints, without the column of dates."""
    past = PartitionHistory()
    for event in reversed(list(sim.running.event_store.events())):
        past.add(event.kind, event)
    (table,) = history_view(HistoryResult(splits=past.incidents()))
    assert isinstance(table, Table)
    return [AGE.sub("…", "  ".join(row[1:])) for row in table.rows]


async def output_of(sim: SimNode, command: str) -> list[str]:
    """What this command prints on this host, without times. Of `status`, only what is wrong."""
    if command.endswith("--history"):
        return history(sim)
    lines = [str(block).rstrip() for block in VIEWS[command](await ask(sim, command))]
    if command == "status":
        return lines[: lines.index("")]
    return [AGE.sub("…", line) for line in lines]


@pytest.mark.slow
@pytest.mark.parametrize("title", stories())
async def test_operators_are_told_what_is_cut_off_and_what_to_do(
    title: str, autojump_clock: object
) -> None:
    held = stories()
    size = max(int(number) for number in re.findall(r"\bn(\d)", "\n".join(held[title])))
    lines: list[str] = []
    async with node_cluster(size) as cluster:
        await cluster.start()
        await cluster.founded()
        nodes = {sim.name: sim for sim in cluster.nodes}
        for line in held[title]:
            if event := re.fullmatch(r"\((.*)\)", line):
                lines += ["", line]
                if event[1] == "heal":
                    cluster.fabric.heal_all()
                    if dead := [sim for sim in cluster.nodes if not sim.is_up]:
                        await cluster.start(*dead)
                    await trio.sleep(SETTLED_S)  # after a long cut, hosts look for each other
                elif event[1].endswith(" dies"):
                    await cluster.crash(nodes[event[1].split()[0]])
                elif event[1] != "later":
                    happen(cluster, event[1])
                await trio.sleep(SETTLED_S)
            elif prompt := re.fullmatch(r"(\w+)# muster (.+)", line):
                lines += ["", line, *(await output_of(nodes[prompt[1]], prompt[2]))]
    lines = "\n".join(lines).strip().splitlines()
    if os.environ.get("REWRITE"):
        held[title] = lines
        text = "\n\n".join("\n".join([f"== {name}", *body]) for name, body in held.items())
        STORIES.write_text(text + "\n", encoding="utf-8")
    assert lines == held[title]
