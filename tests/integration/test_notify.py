"""The messages of a real daemon to its service manager, from its start to its end."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, wait_for
from testkit.daemons import IN_TIME_S
from testkit.service_manager import Manager

pytestmark = pytest.mark.integration

WATCHDOG_S = 1.0


@pytest.fixture
def manager(tmp_path: Path) -> Iterator[Manager]:
    made = Manager(str(tmp_path / "notify"))
    yield made
    made.close()


@pytest.fixture
def node(make_cluster: Callable[..., LocalCluster]) -> LocalNode:
    """One that founds a cluster alone, not started."""
    return make_cluster(1).nodes[0]


def start(node: LocalNode, manager: Manager, **environ: str) -> None:
    watchdog_us = str(int(WATCHDOG_S * 1e6))
    variables = {"NOTIFY_SOCKET": manager.address, "WATCHDOG_USEC": watchdog_us}
    node.start({**variables, **environ})


def test_a_daemon_reports_its_whole_lifecycle(node: LocalNode, manager: Manager) -> None:
    start(node, manager)
    assert "leader" in manager.until("READY")["STATUS"]
    manager.until("WATCHDOG")
    while not manager.until("STATUS")["STATUS"].startswith("HEALTHY: leader n1, 1/1 voters, "):
        pass
    assert node.process is not None
    before_us = time.monotonic_ns() // 1000
    node.process.send_signal(signal.SIGHUP)
    reloading = manager.until("RELOADING")
    assert before_us <= int(reloading["MONOTONIC_USEC"]) <= time.monotonic_ns() // 1000
    manager.until("READY")
    node.process.terminate()
    assert "stopping" in manager.until("STOPPING")["STATUS"]
    assert node.process.wait(IN_TIME_S) == 0


def test_leaving_is_reported_as_a_stop_too(node: LocalNode, manager: Manager) -> None:
    # Nobody reads while the command runs, and a socket keeps ten messages.
    start(node, manager, WATCHDOG_USEC="600000000")
    manager.until("READY")
    while not manager.until("STATUS")["STATUS"].startswith("HEALTHY: leader n1, 1/1 voters, "):
        pass
    leave = ["leave", "--yes", "--force", "--socket", str(node.socket)]
    result = subprocess.run(
        [sys.executable, "-m", "muster.control.cli.main", *leave],
        capture_output=True,
        text=True,
        check=False,
        timeout=90,
    )
    assert result.returncode == 0, result.stderr
    assert "the next start continues the cluster" in result.stdout, "nobody else has its data"
    manager.until("STOPPING")


def test_a_stopped_process_feeds_no_watchdog_and_goes_on_when_it_continues(
    node: LocalNode, manager: Manager
) -> None:
    start(node, manager)
    manager.until("WATCHDOG")
    assert node.process is not None
    node.process.send_signal(signal.SIGSTOP)
    state = Path(f"/proc/{node.pid}/status")
    wait_for(lambda: "(stopped)" in state.read_text(), IN_TIME_S, "it is not stopped")
    manager.forget()
    assert manager.is_silent("WATCHDOG", 3 * WATCHDOG_S)
    node.process.send_signal(signal.SIGCONT)
    manager.until("WATCHDOG")


def test_a_watchdog_that_is_meant_for_another_process_is_not_fed(
    node: LocalNode, manager: Manager
) -> None:
    start(node, manager, WATCHDOG_PID="1")
    manager.until("READY")
    assert manager.is_silent("WATCHDOG", 3 * WATCHDOG_S)


def test_a_watchdogs_kill_leaves_the_stack_of_the_loops(node: LocalNode, manager: Manager) -> None:
    start(node, manager)
    manager.until("READY")
    assert node.process is not None
    node.process.send_signal(signal.SIGABRT)
    assert node.process.wait(IN_TIME_S) == -signal.SIGABRT
    log = node.log()
    assert "Fatal Python error: Aborted" in log
    assert "muster/node/daemon.py" in log


HANG_UP_BEFORE_READY = """
import signal, sys, trio
from muster.node import daemon, entry

async def ready(self, ready=daemon.Reporter.ready):
    signal.raise_signal(signal.SIGHUP)
    await trio.sleep(0.2)  # a slow recovery
    await ready(self)

daemon.Reporter.ready = ready
sys.exit(entry.main(sys.argv[sys.argv.index("--config"):]))
"""


def test_a_sighup_during_the_start_reloads_after_it(node, manager):
    node.prefix = (sys.executable, "-c", HANG_UP_BEFORE_READY)
    start(node, manager, WATCHDOG_USEC="600000000")
    assert "leader" in manager.until("READY")["STATUS"]
    manager.until("RELOADING")
    manager.until("READY")
