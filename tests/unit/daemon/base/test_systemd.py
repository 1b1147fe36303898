"""sd_notify, with a socket like systemd's."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from muster.base.systemd import Notifier
from testkit.service_manager import Manager


@pytest.fixture(params=["path", "abstract"])
def manager(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Manager]:
    abstract = request.param == "abstract"
    found = Manager(f"@muster-test-{os.getpid()}" if abstract else str(tmp_path / "notify"))
    yield found
    found.close()


def a_notifier(manager: Manager, **environ: str) -> Notifier:
    return Notifier.from_environment({"NOTIFY_SOCKET": manager.address, **environ}, pid=42)


def test_each_message_is_as_systemd_reads_it(manager: Manager) -> None:
    notifier = a_notifier(manager)
    assert notifier.is_connected
    assert notifier.ready("3/3 alive")
    assert manager.heard() == {"READY": "1", "STATUS": "3/3 alive"}
    assert notifier.ready()
    assert manager.heard() == {"READY": "1"}
    assert notifier.status("leader=web2")
    assert manager.heard() == {"STATUS": "leader=web2"}
    assert notifier.stopping("handing over")
    assert manager.heard() == {"STOPPING": "1", "STATUS": "handing over"}
    assert notifier.watchdog()
    assert manager.heard() == {"WATCHDOG": "1"}
    assert notifier.watchdog(2.5)
    assert manager.heard() == {"WATCHDOG": "1", "WATCHDOG_USEC": "2500000"}
    assert notifier.extend_timeout(2.5)
    assert manager.heard() == {"EXTEND_TIMEOUT_USEC": "2500000"}


def test_a_reload_carries_the_kernels_monotonic_time(manager: Manager) -> None:
    before = time.monotonic_ns() // 1000
    assert a_notifier(manager).reloading()
    heard = manager.heard()
    assert heard["RELOADING"] == "1"
    assert before <= int(heard["MONOTONIC_USEC"]) <= time.monotonic_ns() // 1000


def test_a_status_cannot_add_an_assignment(manager: Manager) -> None:
    """The text may hold another node's name."""
    a_notifier(manager).status("leader=x\nREADY=1\r\nMAINPID=1")
    assert manager.heard() == {"STATUS": "leader=x READY=1 MAINPID=1"}


@pytest.mark.parametrize("address", ["", "vsock:2:1234", "relative"])
def test_without_systemd_nothing_happens(address: str) -> None:
    notifier = Notifier.from_environment({"NOTIFY_SOCKET": address})
    assert not notifier.is_connected
    assert not notifier.ready()
    assert not notifier.watchdog()
    assert notifier.failed == 0


def test_a_socket_that_is_gone_is_counted_and_raises_nothing(tmp_path: Path) -> None:
    notifier = Notifier(str(tmp_path / "gone"))
    assert not notifier.ready()
    assert not notifier.watchdog()
    assert notifier.failed == 2


def test_a_manager_that_does_not_read_holds_nobody_up(tmp_path: Path) -> None:
    manager = Manager(str(tmp_path / "notify"))
    notifier = Notifier(manager.address)
    while notifier.watchdog():
        pass  # A send that blocks for ever runs into the test's timeout.
    assert notifier.failed == 1
    manager.close()


def test_that_it_is_ready_is_sent_until_it_arrives(tmp_path: Path) -> None:
    """A manager that was busy for a moment ended a daemon that was well, minutes later."""
    manager = Manager(str(tmp_path / "notify"))
    notifier = Notifier(manager.address)
    while notifier.watchdog():
        pass
    assert not notifier.ready("well")
    notifier.resend_ready()
    manager.forget()
    notifier.resend_ready()
    assert manager.heard() == {"READY": "1"}
    notifier.resend_ready()
    notifier.watchdog()
    assert manager.heard() == {"WATCHDOG": "1"}, "once is enough"
    manager.close()


@pytest.mark.parametrize(
    ("environ", "period_s"),
    [
        ({}, None),
        ({"WATCHDOG_USEC": "30000000"}, 15.0),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "42"}, 15.0),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "43"}, None),
        ({"WATCHDOG_USEC": "0"}, None),
        ({"WATCHDOG_USEC": "soon"}, None),
        ({"WATCHDOG_USEC": "30000000", "WATCHDOG_PID": "me"}, None),
    ],
)
def test_the_watchdog_is_fed_twice_per_period_by_the_process_it_is_meant_for(
    environ: dict[str, str], period_s: float | None
) -> None:
    assert Notifier.from_environment(environ, pid=42).watchdog_period_s == period_s
