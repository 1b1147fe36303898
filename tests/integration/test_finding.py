"""Nodes find each other on a LAN by multicast DNS and by announcements."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostkit.network import Lan, can_make_namespaces, lan, nodes_on
from muster.node.commands.local_cluster import die_with_parent, wait_for
from testkit import avahi, finder
from testkit.daemons import IN_TIME_S, answer_of

pytestmark = [
    pytest.mark.integration,
    pytest.mark.root,
    pytest.mark.xdist_group("namespaces"),
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
]

BOTH = pytest.mark.parametrize("source", ["mdns", "multicast"])


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(f"muster-{os.getpid()}", 3) as made:
        yield made


class Finders:
    """Programs that run one source each (`testkit.finder`)."""

    def __init__(self, network: Lan, source: str, directory: Path) -> None:
        self._network = network
        self._source = source
        self._directory = directory
        self._running: dict[str, subprocess.Popen[bytes]] = {}

    def start(
        self, name: str, number: int, *, host: str = "", port: int = 7411, label: str = "lab"
    ) -> str:
        """Start one on the host `number`. Returns its address as others find it."""
        host = host or f"{self._network.network}.{number}"
        parameters = json.dumps({"name": name, "host": host, "port": port, "label": label})
        command = [sys.executable, finder.__file__, self._source, parameters]
        with self._output(name).open("wb") as output:
            self._running[name] = subprocess.Popen(
                [*self._network.prefix(number), *command],
                stdout=output,
                preexec_fn=die_with_parent,
            )
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def stop(self, name: str) -> None:
        process = self._running.pop(name)
        process.terminate()
        assert process.wait(IN_TIME_S) == 0

    def _output(self, name: str) -> Path:
        return self._directory / name

    def reports(self, name: str) -> list[object]:
        """All that it has printed: lists of addresses, and failures."""
        lines = self._output(name).read_text().splitlines(keepends=True)
        return [json.loads(line) for line in lines if line.endswith("\n")]

    def expect(self, name: str, *addresses: str) -> None:
        """Wait until it finds just these."""

        def finds() -> bool:
            return self.reports(name)[-1:] == [sorted(addresses)]

        wait_for(finds, IN_TIME_S, f"{name} does not find {addresses}")

    def close(self) -> None:
        for name in list(self._running):
            self.stop(name)


@pytest.fixture
def finders(network: Lan, source: str, tmp_path: Path) -> Iterator[Finders]:
    with contextlib.closing(Finders(network, source, tmp_path)) as made:
        yield made


@BOTH
def test_nodes_find_each_other_also_on_one_host_and_no_others(finders: Finders) -> None:
    one = finders.start("n1", 1)
    beside = finders.start("beside", 1, port=7511)
    finders.start("stranger", 2, port=7511, label="office")
    two = finders.start("n2", 2)
    finders.expect("n1", beside, two)
    finders.expect("beside", one, two)
    finders.expect("n2", one, beside)
    assert all(found == [] for found in finders.reports("stranger"))


@BOTH
def test_nodes_with_ipv6_addresses_find_each_other(finders: Finders, network: Lan) -> None:
    for number in (1, 2):
        address = ("ip", "addr", "add", f"fd77::{number}/64", "dev", "eth0", "nodad")
        subprocess.run([*network.prefix(number), *address], check=True)
    one, two = (finders.start(f"n{number}", number, host=f"fd77::{number}") for number in (1, 2))
    finders.expect("n1", two)
    finders.expect("n2", one)


@BOTH
def test_an_interface_may_disappear_and_return(finders: Finders, network: Lan) -> None:
    finders.start("n1", 1)
    two = finders.start("n2", 2)
    finders.expect("n1", two)
    network.unplug(1)
    lost = "no interface of this host has the address 10.77.0.1"
    wait_for(lambda: lost in finders.reports("n1"), IN_TIME_S, "the loss is not reported")
    network.plug(1)
    three = finders.start("n3", 3)
    finders.expect("n1", two, three)


@pytest.mark.skipif(bool(avahi.missing()), reason=f"not installed: {avahi.missing()}")
@pytest.mark.parametrize("source", ["mdns"])
def test_avahi_and_a_node_see_each_other(finders: Finders, network: Lan, tmp_path: Path) -> None:
    with avahi.avahi_on(network, 2, tmp_path) as there:
        finders.start("n1", 1)

        def ours() -> list[str] | None:
            return next((row for row in there.services() if row[2].startswith("n1-")), None)

        row = wait_for(ours, IN_TIME_S, "avahi does not see the node")
        assert (row[6], row[7]) == ("10.77.0.1", "7411")
        assert '"label=lab"' in row[8]
        there.publish("by hand", 7499, label="lab")
        finders.expect("n1", "10.77.0.2:7499")
        finders.stop("n1")
        wait_for(lambda: ours() is None, IN_TIME_S, "the node did not withdraw its service")


@BOTH
def test_hosts_that_know_no_address_form_one_cluster_also_when_all_get_new_ones(
    network: Lan, source: str, tmp_path: Path
) -> None:
    settings = {
        "node": {"bind": "0.0.0.0"},
        "cluster": {"join": []},
        "discovery": {source: True},
    }
    with nodes_on(network, tmp_path, settings) as cluster:
        for node in reversed(cluster.nodes):
            node.start()
        cluster.wait_for_leader()
        statuses = [answer_of(node, "status") for node in cluster.nodes]
        assert len({status.cluster for status in statuses}) == 1
        assert [status.voters_total for status in statuses] == [3, 3, 3]
        for node in cluster.nodes:
            node.kill()
        for number, node in enumerate(cluster.nodes, start=1):
            network.move(number, f"10.77.0.{100 + number}")
            node.start()
        cluster.wait_for_leader()
        assert answer_of(cluster.nodes[0], "status").address == "10.77.0.101:7411"
