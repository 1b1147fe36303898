"""Real hosts whose leases the keepers grant. The programs' ledgers are the judge."""

from __future__ import annotations

import contextlib
import socket
import time

import pytest
from msgspec.structs import replace

from hostkit.beats import Beats
from integration.test_programs import muster
from muster.entry_points import KEEPER
from muster.node.commands.local_cluster import launch, wait_for
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.keepers import (
    KeeperSettings,
    LeaseBeat,
    SilenceQuery,
    signed,
    verified,
)
from muster_protocol.programs.keeper import STAMP_AHEAD_S, STAMP_INTERVAL_S
from muster_protocol.types import Address, NodeId
from testkit.daemons import IN_TIME_S
from testkit.leases import is_kept

pytestmark = pytest.mark.integration

BEYOND_THE_LEASE_S = 11.0
NODE = NodeId("a" * 32)

COUNTER = """
trap 'echo last words >> "$MUSTER_DATA/lines"; exit' TERM
echo "$MUSTER_NODE" >> "$MUSTER_DATA/lines"
while :; do sleep 0.2; done
"""


@pytest.fixture
def cluster(make_cluster):
    cluster = make_cluster()
    for node in cluster.nodes:
        node.start_host()
    cluster.wait_for_leader()
    wait_for(lambda: all(map(is_kept, cluster.nodes)), IN_TIME_S, "no keepers grant the leases")
    return cluster


def run_pinned(node):
    ledger = Beats(node.directory / "ledger")
    muster(node, "run", "--name", "pinned", "--on", node.name, "--", *ledger.command)
    return ledger


def assert_runs_on(ledger, for_s):
    until = time.monotonic() + for_s
    wait_for(lambda: any(run.last > until for run in ledger.runs()), IN_TIME_S + for_s, "it ended")
    assert len(ledger.runs()) == 1


def test_a_program_outlives_all_daemons_while_keepers_restart_and_get_garbage(cluster):
    first, second, third = cluster.nodes
    ledger = run_pinned(first)
    for node in cluster.nodes:
        node.kill()
    second.kill_keeper()
    second.start_keeper()
    first.socket.with_suffix(".keeper").write_bytes(b"damaged")
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        for packet in (b"", b"\xff", bytes(3_000), b"\x01" * 40):
            udp.sendto(packet, (first.host, cluster.port + 5))
    log = second.directory / "keeper.log"
    wait_for(lambda: log.read_text().count("serves") == 2, IN_TIME_S, "the keeper is not back")
    third.kill_keeper()
    assert_runs_on(ledger, BEYOND_THE_LEASE_S)


def test_a_program_outlives_all_keepers(cluster):
    ledger = run_pinned(cluster.nodes[0])
    for node in cluster.nodes:
        node.kill_keeper()
    assert_runs_on(ledger, BEYOND_THE_LEASE_S)
    assert not is_kept(cluster.nodes[0])


@pytest.mark.timeout(400)
def test_a_dead_daemon_costs_no_write_and_no_program_that_cannot_move(cluster):
    first, *others = cluster.nodes
    pinned = run_pinned(first)
    options = "--name", "counter", "--data", "/counter", "--prefer", first.name
    muster(first, "run", *options, "--", "sh", "-c", COUNTER)
    muster(first, "move", "counter", "--to", first.name)
    muster(first, "data", "sync", "counter")
    before = (first.data_below / "counter/lines").read_text().splitlines()
    first.kill()

    def continued():
        files = {node.name: node.data_below / "counter/lines" for node in others}
        found = {
            name: each.read_text().splitlines() for name, each in files.items() if each.exists()
        }
        return next((lines for name, lines in found.items() if name in lines[len(before) :]), None)

    lines = wait_for(continued, 3 * IN_TIME_S, "the program has not moved")
    assert lines[:-1] == [*before, "last words"]
    assert_runs_on(pinned, 1.0)


def test_a_keeper_reports_after_its_restart_when_it_has_granted_its_last_lease(tmp_path):
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        address = udp.getsockname()
    settings = KeeperSettings(NODE, "cluster", Address(*address), (bytes(32),))
    (tmp_path / "muster.keeper").write_bytes(encode(settings))
    stamp = tmp_path / "stamp"

    def request(message):
        with socket.socket(type=socket.SOCK_DGRAM) as udp, contextlib.suppress(TimeoutError):
            udp.settimeout(0.2)
            udp.sendto(signed(message, settings.keys), address)
            return verified(udp.recv(2_000), settings.keys)
        return None

    @contextlib.contextmanager
    def running():
        keeper = launch(KEEPER, tmp_path / "muster.toml", options=("--stamp", str(stamp)))
        try:
            yield wait_for(lambda: request(SilenceQuery(NODE, 1, "session")), IN_TIME_S, "silent")
        finally:
            keeper.kill()
            keeper.wait()

    stamp.write_bytes(bytes(11))  # as a power cut may leave it
    with running() as report:
        assert report.stamp == 0
        beat = LeaseBeat("cluster", NODE, "session", 1, NODE, 0)
        token = wait_for(lambda: request(beat), IN_TIME_S, "no token").token
        granted = time.time()
        request(replace(beat, token=token))
        wait_for(lambda: stamp.read_bytes() != bytes(11), IN_TIME_S, "there is no stamp")
    with running() as report:
        assert granted + STAMP_INTERVAL_S < report.stamp < time.time() + STAMP_AHEAD_S + 1
