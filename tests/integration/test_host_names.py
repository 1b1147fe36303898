"""Real daemons that know each other only by host names, or by a slow command."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.control.methods import JoinParams, SourceRow
from muster_protocol.store.bootstrap import STABLE_VIEW_S
from testkit.daemons import IN_TIME_S, answer_of, verdict

pytestmark = pytest.mark.integration

NAMES = ["one.test", "two.test", "three.test"]


class Names:
    """An /etc/hosts for the daemons of a test. They ask no name server."""

    def __init__(self, directory: Path) -> None:
        self._hosts = directory / "hosts"
        self._switch = directory / "nsswitch.conf"
        self._switch.write_text("passwd: files\ngroup: files\nhosts: files\n")
        self.are({})

    def are(self, addresses: dict[str, str]) -> None:
        """Replace all names. The file stays the same one, which the daemons have mounted."""
        lines = (f"{address} {name}\n" for name, address in addresses.items())
        self._hosts.write_text("127.0.0.1 localhost\n" + "".join(lines))

    def serve(self, node: LocalNode) -> None:
        """Let the node's daemon use these names, from its next start on."""
        mounts = f"mount --bind {self._hosts} /etc/hosts; "
        mounts += f"mount --bind {self._switch} /etc/nsswitch.conf; "
        node.prefix = ("unshare", "--mount", "sh", "-ec", mounts + 'exec "$@"', "sh")


@pytest.fixture
def names(tmp_path: Path) -> Names:
    if os.geteuid() != 0:
        pytest.skip("needs root, for an /etc/hosts of its own")
    return Names(tmp_path)


def source(node: LocalNode, name: str) -> SourceRow:
    (row,) = [row for row in answer_of(node, "discovery").sources if row.name == name]
    assert isinstance(row, SourceRow)
    return row


@pytest.mark.root
def test_hosts_with_names_form_a_cluster_as_soon_as_the_names_have_addresses(
    make_cluster: Callable[..., LocalCluster], names: Names
) -> None:
    cluster = make_cluster(3, settings={"cluster": {"join": NAMES}})
    for node in cluster.nodes:
        names.serve(node)
    cluster.start()
    first = cluster.nodes[0]
    wait_for(lambda: source(first, "name two.test:7411").error, IN_TIME_S, "no failure is shown")
    status = answer_of(first, "status")
    assert status.verdict == "FOUNDING"
    assert "muster discovery" in [problem.next for problem in status.problems]

    names.are(dict(zip(NAMES, map(cluster.host, (1, 2, 3)), strict=True)))
    cluster.wait_for_leader()
    wait_for(lambda: verdict(first) == "HEALTHY", IN_TIME_S, "not healthy")
    # Another node may have found this one, whose own lookup still waits for its retry.
    wait_for(lambda: source(first, "name two.test:7411").found, IN_TIME_S, "no address is shown")
    found = source(first, "name two.test:7411")
    assert (found.found, found.error) == ([f"{cluster.host(2)}:7411"], "")


def a_lonely_node(
    make_cluster: Callable[..., LocalCluster], names: Names
) -> tuple[LocalCluster, LocalNode]:
    """A cluster of one, and a node that does not know where it is. `one.test` is its name."""
    cluster = make_cluster(2, founders=1, settings={"cluster": {"join": []}})
    joiner = cluster.nodes[1]
    names.serve(joiner)
    names.are({"one.test": cluster.host(1)})
    cluster.start()
    wait_for(lambda: ask(joiner, "status"), IN_TIME_S, "it does not start")
    return cluster, joiner


@pytest.mark.root
def test_a_node_joins_by_a_name_that_an_operator_gives(
    make_cluster: Callable[..., LocalCluster], names: Names
) -> None:
    cluster, joiner = a_lonely_node(make_cluster, names)
    with joiner.client() as client:
        result = client.call("join", JoinParams(addresses=["nobody.test", "one.test"]))
    assert result.hinted == [f"{cluster.host(1)}:7411"]
    assert list(result.unresolved) == ["nobody.test"]
    wait_for(lambda: answer_of(joiner, "status").members_alive == 2, IN_TIME_S, "it does not join")


@pytest.mark.root
def test_a_reload_takes_over_a_name(
    make_cluster: Callable[..., LocalCluster], names: Names
) -> None:
    cluster, joiner = a_lonely_node(make_cluster, names)
    text = joiner.config_path.read_text()
    joiner.config_path.write_text(text.replace("join = []", 'join = ["one.test"]'))
    joiner.signal(signal.SIGHUP)
    wait_for(lambda: answer_of(joiner, "status").members_alive == 2, IN_TIME_S, "it does not join")
    assert source(joiner, "name one.test:7411").found == [f"{cluster.host(1)}:7411"]


def test_a_fresh_node_founds_no_cluster_before_a_slow_source_has_answered(
    make_cluster: Callable[..., LocalCluster], tmp_path: Path
) -> None:
    """With `bootstrap_expect = 1`, it would found one of its own at once."""
    script = tmp_path / "slow"
    settings = {
        "cluster": {"join": [], "bootstrap_expect": 1},
        "discovery": {"exec": ["sh", str(script)]},
    }
    cluster = make_cluster(2, settings=settings)
    script.write_text(f"sleep {STABLE_VIEW_S + 2}; echo {cluster.host(1)}")
    first, second = cluster.nodes
    first.start()
    wait_for(lambda: verdict(first) == "HEALTHY", IN_TIME_S, "no cluster")
    second.start()
    wait_for(lambda: answer_of(second, "status").cluster, IN_TIME_S, "in no cluster")
    assert answer_of(second, "status").cluster == answer_of(first, "status").cluster
