"""Two hosts with a btrfs volume: no fault leaves a stray mount or loop device, and the service
never starts on the bare directory.

The hosts share this machine's loop devices, but use only free ones that the kernel assigns. They
have no udev, and in a container, systemd detaches no device when it shuts down.
"""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from systemd.containers import Container, Failed
from systemd.data import DIRECTORY, found, is_active, is_quorate, mark, order
from systemd.journey import READY_S, expect
from systemd.report import Report
from systemd.worker import shown

PACKAGES: Final = ("btrfs-progs",)

DEVICES: Final = "c /dev/loop-control 0600 - - - 10:237\n" + "".join(
    f"b /dev/loop{number} 0600 - - - 7:{number}\n" for number in range(256)
)
STARTS: Final = "/var/log/beat-starts"
WITNESS: Final = f"""\
[Service]
ExecStartPre=/bin/sh -c 'stat --file-system --format=%%T {DIRECTORY} >> {STARTS} 2>&1'
"""
RUN: Final = f"muster run --name beat --unit beat.service --data {DIRECTORY} --data-engine btrfs"
NO_RESTART: Final = "/run/systemd/system/muster-worker.service.d"


def btrfs(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    report.step("two hosts with loop devices", lambda: set_up(hosts, package))
    report.step("muster run", lambda: hosts[0].run(f"{RUN} --data-size 256M").strip())
    faults = {
        "a reboot of the service's host": reboot,
        "kill -9 of its worker": lambda holder, _: kill_worker(holder),
        "kill -9 of the replica's worker": lambda _, other: kill_worker(other),
        "a power cut, after which no image can be mounted": boot_without_devices,
        "a full image, a killed worker, and a larger image": fill,
    }
    for title, fault in faults.items():
        report.step(title, lambda fault=fault: survive(hosts, fault))
    for host in hosts:
        report.step(f"stop the worker of {host.name}", lambda host=host: stop_worker(host))


def disk_of(host: Container) -> Path:
    return host.upper.with_name("srv")


def set_up(hosts: Sequence[Container], package: Path) -> None:
    for host in hosts:
        disk_of(host).mkdir()
        host.share(disk_of(host), "/srv")
        host.write("/etc/tmpfiles.d/loop.conf", DEVICES)
        host.write("/etc/systemd/system/beat.service.d/witness.conf", WITNESS)
        host.write(STARTS, "")
    found(hosts, package)
    hosts[0].run(
        f"mkdir {DIRECTORY} && touch {DIRECTORY}/first"
    )  # a unit needs files to begin with
    suggested = hosts[0].run("dpkg-query --show --showformat='${Suggests}' muster")
    expect("btrfs-progs" in suggested, "the package does not suggest btrfs-progs")
    for host in hosts:
        host.run("systemctl enable beat")  # so systemd tries to start it at each boot


def await_usage(host: Container, *, mounts: int, devices: int) -> None:
    """Both are counted from outside. A mount in any namespace would keep the device attached."""
    attached = ["losetup", "--associated", disk_of(host) / ".beat.muster/btrfs.img"]

    def is_reached() -> bool:
        mounted = host.proc("mountinfo").count(" - btrfs /dev/loop")
        return (mounted, len(subprocess.check_output(attached).splitlines())) == (mounts, devices)

    host.until(is_reached, READY_S, f"it does not have {mounts} mounts and {devices} loop devices")


def await_output(host: Container, command: str, text: str) -> None:
    try:
        host.until(lambda: text in host.run(command, code=None), 2 * READY_S, f"no {text!r}")
    except Failed as error:
        raise Failed(f"{error}: {host.run(command, code=None)}") from error


def survive(hosts: Sequence[Container], fault: Callable[[Container, Container], None]) -> str:
    fault(*order(hosts))
    before = mark(*order(hosts))
    hosts[0].until(lambda: mark(*order(hosts)) > before, 3 * READY_S, "no new snapshots")
    holder, other = order(hosts)
    await_usage(holder, mounts=2, devices=1)
    await_usage(other, mounts=1, devices=1)
    starts = [line for host in hosts for line in host.read(STARTS).splitlines()]
    expect(set(starts) == {"btrfs"}, f"the service has started on {starts}")
    for host in hosts:
        expect(not any(disk_of(host).rglob("beats")), f"{host.name} has data outside its image")
    return f"it runs on {holder.name}, and all {len(starts)} starts were on btrfs"


def reboot(holder: Container, other: Container) -> None:
    written = holder.run(f"cat {DIRECTORY}/beats")
    holder.power_off()
    await_usage(holder, mounts=0, devices=0)
    holder.boot()
    holder, _ = order([holder, other])
    expect(holder.run(f"cat {DIRECTORY}/beats").startswith(written), "it lacks the last lines")


def kill_worker(host: Container) -> None:
    """The next worker is held back, because it would mount the image again at once."""
    host.run(f"mkdir -p {NO_RESTART}; printf '[Service]\\nRestart=no\\n' > {NO_RESTART}/test.conf")
    host.run("systemctl daemon-reload")
    host.run(f"kill -KILL {shown(host, 'muster-worker', 'MainPID')}")
    await_usage(host, mounts=0, devices=0)
    start_by_hand(host)
    host.run(f"rm -r {NO_RESTART} && systemctl daemon-reload && systemctl start muster-worker")


def start_by_hand(host: Container) -> None:
    host.run("systemctl start beat", code=None)
    expect(not is_active(host), "the service runs without its volume")


def boot_without_devices(holder: Container, other: Container) -> None:
    """/dev/loop-control remains, so the hosts are eligible, and the mount itself fails."""
    hosts = holder, other
    for host in hosts:
        host.cut_power()
    expect((disk_of(holder) / "beat").is_dir(), "the power cut has left no bare directory")
    for host in hosts:
        await_usage(host, mounts=0, devices=0)
        host.write("/etc/tmpfiles.d/loop.conf", DEVICES.splitlines(keepends=True)[0])
        host.boot()
    is_quorate(holder)
    await_output(holder, "muster explain beat", "mount")
    for host in hosts:
        start_by_hand(host)
    for host in hosts:
        host.write("/etc/tmpfiles.d/loop.conf", DEVICES)
        host.run("systemd-tmpfiles --create loop.conf")


def fill(holder: Container, other: Container) -> None:
    output = holder.run(f"cat /dev/urandom > {DIRECTORY}/ballast", code=1)
    expect("No space left" in output, f"the image is not full: {output}")
    await_output(holder, "muster status", "--data-size")
    kill_worker(holder)
    other.run(f"{RUN} --data-size 768M --replace")


def stop_worker(host: Container) -> None:
    host.run("systemctl stop muster-worker")
    await_usage(host, mounts=0, devices=0)
