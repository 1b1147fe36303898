"""When a real worker, in a network of its own, has the addresses of its programs."""

from __future__ import annotations

import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from hostkit.network import can_make_namespaces
from integration.test_worker import POLITE, Leader, Worker, run
from muster_protocol.programs.exchange import DataOrder, Phase, StopInstance
from muster_protocol.types import NodeId

pytestmark = [
    pytest.mark.integration,
    pytest.mark.quick,
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
]

ADDRESS = "10.77.0.100/24"
NETWORK = """
ip link add eth0 type veth peer name eth1
ip address add 10.77.0.1/24 dev eth0
ip link set eth0 up
ip link set eth1 up
exec "$@"
"""

LATE_START = f"""
import contextlib, socket, types, trio
from muster.base.world import BootClock
from muster.worker.host.addresses import Addresses
from muster.worker.host.held_addresses import HeldAddresses
from muster.worker.instances import OrderedInstance
from muster_protocol.programs.exchange import RunInstance, Task

async def main():
    clock = BootClock()
    firewall = types.SimpleNamespace(guarding=lambda _: contextlib.nullcontext())
    held = HeldAddresses(Addresses(), firewall, clock=clock, logger=None)
    held.renew(clock.now() + 1.5)
    instance = OrderedInstance(RunInstance("web", "0", 7, 1, Task(address="{ADDRESS}")), print)

    async def renew():
        await trio.sleep(0.2)
        print("renewed")
        held.renew(clock.now() + 600)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(renew)
        async with held.of(instance, ["{ADDRESS}"]):
            socket.socket().bind(("10.77.0.100", 0))
            print("bound")

trio.run(main)
"""


@pytest.fixture
def worker(tmp_path: Path) -> Iterator[Worker]:
    made = Worker(tmp_path, None)
    with made.config.open("a") as file:
        file.write(f'addresses = ["{ADDRESS}"]\ndata = ["{tmp_path}"]\n')
    made.start("unshare", "--net", "sh", "-ec", NETWORK, "sh")
    yield made
    made.close()


def has_address(worker: Worker) -> bool:
    assert worker.process is not None
    command = ["nsenter", f"--target={worker.process.pid}", "--net", "ip", "address"]
    return "10.77.0.100" in subprocess.check_output(command, text=True)


def renew_twice(leader: Leader, *orders: object) -> list[Phase]:
    """Let the worker get a longer lease. Returns the phases of its instances."""
    for _ in range(3):
        leader.order(*orders)
        renew = leader.until(lambda renew: True)
    return [state.phase for state in renew.states]


def test_no_renewal_brings_an_address_back_during_the_last_snapshot(
    worker: Worker, tmp_path: Path
) -> None:
    leader = worker.lead()
    replica = DataOrder(to=(NodeId("b" * 32),))
    web = replace(run(7, POLITE, address=ADDRESS, data=f"{tmp_path}/web"), data=replica)
    other = replace(run(8, POLITE), name="other")  # without any process, a worker needs no lease
    leader.order(web, other)
    leader.state(7, Phase.RUNNING)
    worker.wrote("web", "web 7")
    assert has_address(worker)
    stop = StopInstance("web", "0", 7)
    leader.order(stop, other)
    leader.until(lambda renew: "bye" in worker.output("web") and not has_address(worker))
    assert Phase.STOPPING in renew_twice(leader, stop, other), "it still waits for the other host"
    assert not has_address(worker)


def test_a_start_waits_until_the_lease_is_long_enough_for_its_address() -> None:
    """Seen: after a lost heartbeat, the program started, and could not bind its address."""
    command = ["unshare", "--net", "sh", "-ec", NETWORK, "sh", sys.executable, "-c", LATE_START]
    assert subprocess.check_output(command, text=True) == "renewed\nbound\n"


def test_a_shared_address_leaves_with_its_last_program(worker: Worker) -> None:
    leader = worker.lead()
    web = run(7, POLITE, address=ADDRESS)
    mail = run(8, POLITE, address=ADDRESS)
    mail = replace(mail, name="mail")
    leader.order(web, mail)
    for epoch in (7, 8):
        leader.state(epoch, Phase.RUNNING)
    assert worker.process is not None
    watch = ["nsenter", f"--target={worker.process.pid}", "--net", "ip", "-4", "monitor", "address"]
    with subprocess.Popen(watch, stdout=subprocess.PIPE, text=True) as monitor:
        try:
            for _ in range(20):  # until the monitor listens
                renew_twice(leader, web, mail)
                if select.select([monitor.stdout], [], [], 0)[0]:
                    break
            leader.order(StopInstance("web", "0", 7), mail)
            leader.state(7, Phase.ENDED)
            renew_twice(leader, mail)
        finally:
            monitor.terminate()
        changes = monitor.communicate()[0]
    assert "10.77.0.100" in changes
    assert "Deleted" not in changes
    leader.order(StopInstance("mail", "0", 8))
    leader.state(8, Phase.ENDED)
    assert not has_address(worker)


LOST_LINK = f"""
import socket, subprocess, time, types, trio, trio.testing
from muster.base.world import TrioClock
from muster.worker.host import addresses, held_addresses
from muster.worker.instances import OrderedInstance
from muster_protocol.programs.exchange import HealthChecked, RunInstance, Task

def plug(state):
    subprocess.run(["ip", "link", "set", "eth1", state], check=True)
    while addresses._has_link(socket.if_nametoindex("eth0")) != (state == "up"):
        time.sleep(0.01)

async def main():
    firewall = types.SimpleNamespace(update=trio.lowlevel.checkpoint)
    held = held_addresses.HeldAddresses(
        addresses.Addresses(), firewall, clock=TrioClock(), logger=None
    )
    held._hold = lambda address: held._addresses.hold(address, boot_time + 600)
    held._addresses.watch_conflicts = lambda *_: trio.sleep_forever()
    run = RunInstance("web", "0", 7, 1, Task(address="{ADDRESS}"))
    instance = OrderedInstance(run, lambda event: print(event.why or "works", event.may_go_on))
    has_leader = True

    async def reaches_leader():
        return has_leader

    plug("up")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(held.watch, instance, None, print, reaches_leader)
        for state, has_leader, seconds in (
            ("up", True, 20), ("down", True, 5), ("up", True, 20), ("down", False, 60),
            ("down", True, 5),
        ):
            plug(state)
            print(state, has_leader)
            await trio.sleep(seconds)
        instance.report(HealthChecked(7, "", may_go_on=True))
        plug("up")
        await trio.sleep(5)
        nursery.cancel_scope.cancel()

boot_time = time.clock_gettime(time.CLOCK_BOOTTIME)
trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
"""


def test_a_program_reports_that_its_address_has_no_link_while_the_leader_is_in_reach() -> None:
    """The clients' cable is pulled, and the cluster has another one. A flap does not count, and
    a health check that succeeds does not hide it."""
    command = ["unshare", "--net", "sh", "-ec", NETWORK, "sh", sys.executable, "-c", LOST_LINK]
    assert subprocess.check_output(command, text=True).splitlines() == [
        *("up True", "down True", "up True", "down False", "down True"),
        *[f"the network interface with its address {ADDRESS} has no link True"] * 2,
        "works True",
    ]
