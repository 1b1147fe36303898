"""Vital signs from small trees of /proc, /sys and /run, and from the real host."""

from __future__ import annotations

import os
import threading
from pathlib import Path

import pytest
from trio.testing import MockClock

from muster.base.vitals.host import READ_TIMEOUT_S, HostSigns
from muster.base.world import TrioClock
from muster_protocol.base.crypto.certificates import authority_pem
from muster_protocol.base.crypto.keyring import Key
from muster_protocol.health.sign_rules import NEXT_STEPS
from muster_protocol.health.signs import VITAL_SIGNS, sign_of
from muster_simulator.world import HEALTHY, SimSigns

HOST = {
    "proc/stat": "cpu  100 0 100 700 50 0 0 50 0 0\ncpu0 1 2 3\ncpu1 1 2 3\nintr 5\n",
    "proc/loadavg": "3.00 1.00 0.50 2/300 12345\n",
    "proc/meminfo": "MemTotal: 1000 kB\nMemAvailable: 400 kB\nSwapTotal: 100 kB\nSwapFree: 90 kB\n",
    "proc/vmstat": "pgfault 17\noom_kill 4\n",
    "proc/pressure/cpu": "some avg10=0.00 avg60=0.00 avg300=0.00 total=1000000\n",
    "proc/pressure/io": "some avg10=9 total=77\nfull avg10=0.00 total=2000000\n",
    "proc/pressure/memory": "full avg10=0.00 total=0\n",
    "proc/sys/fs/file-nr": "250\t0\t1000\n",
    "sys/class/net/eth0/device/vendor": "",
    "sys/class/net/eth0/statistics/rx_errors": "5\n",
    "sys/class/net/eth0/statistics/tx_errors": "0\n",
    "sys/class/net/eth0/statistics/rx_missed_errors": "1\n",
    "sys/class/net/bridge0/statistics/rx_errors": "900\n",
    "sys/block/md0/md/degraded": "1\n",
    "sys/block/md1/md/level": "raid0\n",
}

LATER = {
    "proc/stat": "cpu  150 0 110 720 60 0 0 60 0 0\ncpu0 1 2 3\ncpu1 1 2 3\n",
    "proc/vmstat": "pgfault 18\noom_kill 6\n",
    "proc/pressure/cpu": "some avg10=0.00 avg60=0.00 avg300=0.00 total=6000000\n",
    "proc/pressure/io": "some avg10=9 total=78\nfull avg10=0.00 total=14000000\n",
    "sys/class/net/eth0/statistics/rx_errors": "25\n",
}
"""Ten seconds later."""

CONTAINER = {
    "sys/fs/cgroup/memory.max": "102400\n",
    "sys/fs/cgroup/memory.current": "92160\n",
    "sys/fs/cgroup/memory.stat": "anon 1\nactive_file 20480\ninactive_file 10240\n"
    "slab_reclaimable 10240\n",
    "sys/fs/cgroup/memory.events": "oom 9\noom_kill 0\n",
    "sys/fs/cgroup/cpu.pressure": "some avg10=0.00 avg60=0.00 avg300=0.00 total=7\n",
}


def write(root: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)


@pytest.fixture
def signs(tmp_path: Path) -> HostSigns:
    return HostSigns(TrioClock(), state_dir="/", root=str(tmp_path))


async def test_rates_and_shares_are_those_since_the_reading_before(
    signs: HostSigns, tmp_path: Path, mock_clock: MockClock
) -> None:
    write(tmp_path, HOST)
    levels = {"load": 1.5, "memory": 0.6, "swap": 0.1, "files": 0.25, "raid.missing:md0": 1}
    assert await signs.read() == pytest.approx(levels)
    mock_clock.jump(10.0)
    write(tmp_path, LATER)
    grown = {
        "cpu": 0.6,
        "steal": 0.1,
        "pressure.cpu": 0.5,
        "pressure.memory": 0.0,
        "pressure.io": 1.0,  # the kernel adds up at its own times
        "killed": 2.0,
        "network.errors:eth0": 2.0,
    }
    assert await signs.read() == pytest.approx(levels | grown)


async def test_the_memory_of_a_container_is_that_of_its_control_group(
    signs: HostSigns, tmp_path: Path, mock_clock: MockClock
) -> None:
    write(tmp_path, HOST | CONTAINER)
    assert (await signs.read())["memory"] == pytest.approx(0.5)
    mock_clock.jump(10.0)
    write(tmp_path, LATER)
    reading = await signs.read()
    assert reading["killed"] == reading["pressure.cpu"] == 0.0, "those were others"
    write(tmp_path, {"sys/fs/cgroup/memory.max": "max\n"})
    assert (await signs.read())["memory"] == pytest.approx(0.6)


async def test_a_host_may_hide_everything(signs: HostSigns) -> None:
    assert await signs.read() == {}


async def test_a_disk_that_hangs_takes_no_other_sign_with_it(
    signs: HostSigns, tmp_path: Path, autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    released = threading.Event()
    statvfs = os.statvfs

    def hang(path: str) -> os.statvfs_result:
        released.wait()
        return statvfs(path)

    root = "28 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n"
    write(tmp_path, HOST | {"proc/self/mountinfo": root})
    monkeypatch.setattr(os, "statvfs", hang)
    clock = TrioClock()
    for number in (1, 2):
        reading = await signs.read()
        assert "memory" in reading
        assert "disk:/" not in reading
        assert clock.now() == pytest.approx(number * READ_TIMEOUT_S, abs=0.1)
    released.set()
    autojump_clock.autojump_threshold = float("inf")  # the thread needs real time
    autojump_clock.rate = 1.0
    assert "disk:/" in await signs.read()


async def test_systemd_reports_what_has_failed_and_whether_the_clock_is_right(
    signs: HostSigns, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commands = {
        "bin/systemctl": "echo 'nginx.service loaded failed failed A web server'\n"
        "echo 'backup.timer loaded failed failed Backups'",
        "bin/timedatectl": "echo no",
    }
    write(tmp_path, {name: f"#!/bin/sh\n{text}\n" for name, text in commands.items()})
    for name in commands:
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    assert await signs.read() == {}, "this host has no systemd"
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    fresh = HostSigns(TrioClock(), state_dir="/", root=str(tmp_path))
    assert await fresh.read() == {"units.failed": 2.0, "clock.unsynced": 1.0}


async def test_a_certificate_shows_how_long_it_is_valid(tmp_path: Path) -> None:
    write(tmp_path, {"ca.pem": authority_pem(Key.of(b"s" * 32, "lab")).decode(), "broken.pem": "?"})
    patterns = [f"{tmp_path}/{name}" for name in ("*.pem", "ca.pem", "missing.pem")]
    signs = HostSigns(TrioClock(), state_dir="/", certificates=patterns, root=str(tmp_path))
    (told,) = (await signs.read()).items()
    assert told[0] == f"certificate:{tmp_path}/ca.pem"
    assert told[1] > 365 * 86_400


async def test_the_real_host_shows_its_signs(tmp_path: Path) -> None:
    signs = HostSigns(TrioClock(), state_dir=str(tmp_path))
    await signs.read()
    reading = await signs.read()
    assert {name.partition(":")[0] for name in reading} <= VITAL_SIGNS.keys()
    assert {"load", "memory", "daemon.memory", "daemon.files"} <= reading.keys()
    assert any(name.startswith("disk:") for name in reading)
    shares = [value for name, value in reading.items() if sign_of(name).unit == "share"]
    assert 0.0 <= min(shares) <= max(shares) <= 1.0


async def test_a_simulated_sign_grows_as_a_test_says(autojump_clock: MockClock) -> None:
    clock = TrioClock()
    signs = SimSigns(clock)
    assert await signs.read() == HEALTHY
    signs.set("memory", 0.5, per_s=0.01)
    signs.set("steal", 0.3)
    await clock.sleep(20.0)
    reading = await signs.read()
    assert (reading["memory"], reading["steal"]) == (pytest.approx(0.7), 0.3)
    await clock.sleep(1000.0)
    assert (await signs.read())["memory"] == 1.0


@pytest.mark.parametrize(
    ("counts", "expected"),
    [
        pytest.param([(8, 6), (8, 6), (8, 7)], [0, 0, 1], id="at a limit, later for the host"),
        pytest.param([(8, 4), (8, 6)], [0, 0], id="a reading just before the kill"),
        pytest.param([(7, 6)], [2], id="limits that were exceeded before the start"),
    ],
)
async def test_a_kill_at_the_limit_of_a_control_group_is_not_the_host_s(
    signs: HostSigns, tmp_path: Path, counts: list[tuple[int, int]], expected: list[int]
) -> None:
    killed = []
    for at_limits, kills in [(7, 4), *counts]:
        events = {"sys/fs/cgroup/system.slice/memory.events": f"oom {at_limits}\n"}
        write(tmp_path, events | {"proc/vmstat": f"oom_kill {kills}\n"})
        killed.append((await signs.read()).get("killed"))
    assert killed[1:] == expected


def test_the_hint_finds_both_of_the_kernel_s_messages() -> None:
    """journalctl ignores the case only if the pattern has no capital letter."""
    pattern = NEXT_STEPS["killed"].split("'")[1]
    for message in ("Out of memory: Killed process", "Memory cgroup out of memory: Killed process"):
        assert pattern in (message.lower() if pattern.islower() else message)
