"""`muster shared` on three real nodes, of which one or two are away while the others write."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.commandline import Outcome, muster
from testkit.daemons import IN_TIME_S

pytestmark = pytest.mark.integration


def at(node: LocalNode, *argv: str, stdin: bytes = b"") -> Outcome:
    return muster(*argv, stdin=stdin, environ={"MUSTER_SOCKET": str(node.socket)})


def says(node: LocalNode, *argv: str, out: str) -> None:
    """Wait until the command prints this."""
    wait_for(
        lambda: at(node, "shared", *argv).out == out, IN_TIME_S, f"{node.name}: {argv} is not {out}"
    )


def test_a_host_that_is_alone_reads_and_writes_and_later_all_are_equal(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    one, two, three = cluster.nodes
    assert at(one, "shared", "add", "bans", "192.0.2.7", "192.0.2.8").code == 0
    assert at(two, "shared", "count", "visits", "3").code == 0
    for node in (two, three):
        says(node, "get", "bans", out="192.0.2.7\n192.0.2.8\n")
    says(one, "get", "visits", out="3")
    seen = tmp_path / "seen"
    script = f'echo "$MUSTER_CHANGE" $(cat) >> {seen}'
    command = [sys.executable, "-m", "muster.control.cli.main", "--socket", str(one.socket)]
    firewall = subprocess.Popen(
        [*command, "shared", "watch", "bans", "--", "sh", "-c", script], start_new_session=True
    )
    try:
        # n1 is alone, as if its line were down.
        two.stop()
        three.stop()
        wait_for(
            lambda: at(one, "kv", "put", "bans", "x", "--timeout", "1").code != 0,
            IN_TIME_S,
            "the store still takes changes",
        )
        assert at(one, "shared", "add", "bans", "192.0.2.9").out == "bans: 3 elements\n"
        assert at(one, "shared", "count", "visits").out == "visits: 4\n"
        assert at(one, "shared", "put", "prices", "milk", "119").code == 0
        wait_for(
            lambda: seen.exists() and seen.read_text().endswith("192.0.2.9\n"),
            IN_TIME_S,
            "the firewall does not hear of it",
        )
        # Then it is away, and the others write.
        one.stop()
        two.start()
        three.start()
        wait_for(lambda: at(two, "shared").code == 0, IN_TIME_S, "n2 does not answer")
        assert at(two, "shared", "remove", "bans", "192.0.2.7").out == "bans: 1 element\n"
        assert at(two, "shared", "count", "visits", "10").code == 0
        assert at(two, "shared", "put", "prices", "milk", "125").code == 0
        one.start()
        for node in cluster.nodes:
            says(node, "get", "bans", out="192.0.2.8\n192.0.2.9\n")
            says(node, "get", "visits", out="14")
            says(node, "get", "prices", "milk", out="125")
        wait_for(
            lambda: seen.read_text().endswith("put 192.0.2.8 192.0.2.9\n"),
            IN_TIME_S,
            "the watch has not gone on",
        )
    finally:
        firewall.terminate()
        firewall.wait()
    # Two hosts wrote a price without knowing of each other: operators choose.
    assert "prices has conflicts" in at(three, "shared").out
    assert [
        conflict["value"] for conflict in at(three, "shared", "rivals", "--json").json["rivals"]
    ] == [
        "125",
        "119",
    ]
    assert at(three, "shared", "keep", "prices", "milk", one.name).code == 0
    for node in cluster.nodes:
        says(node, "get", "prices", "milk", out="119")
        says(node, "conflicts", out="no conflicts\n")
