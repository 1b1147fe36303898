"""Two hosts with a btrfs volume: no fault leaves a stray mount or loop device, and the service
never starts on the bare directory.

The hosts share this machine's loop devices, but use only free ones that the kernel assigns. They
have no udev, and in a container, systemd detaches no device when it shuts down.
"""

import subprocess

import pytest

from hostkit import faults
from hostkit.host import Service
from hostkit.waiting import until
from systemd import volume_unit
from systemd.admin import await_output, is_active
from systemd.volume_unit import DIRECTORY, READ, await_snapshot, prepare, roles

RUN = f"{volume_unit.RUN} --data-engine btrfs"
DEVICES = "/etc/tmpfiles.d/loop.conf"
NO_RESTART = "/run/systemd/system/muster-worker.service.d/test.conf"

STARTS = "/shared/starts"
WITNESS = f"""\
[Service]
ExecStartPre=/bin/sh -c 'stat --file-system --format=%%T {DIRECTORY} >> {STARTS} 2>&1'
"""


@pytest.fixture(scope="module")
def pair(shared_lab):
    pair = shared_lab.booted(2)
    for host in pair:
        host.write("/etc/systemd/system/beat.service.d/witness.conf", WITNESS)
    prepare(pair)
    pair.run_everywhere("systemctl enable beat")  # so systemd tries to start it at each boot
    pair.run(f"mkdir {DIRECTORY} && touch {DIRECTORY}/first")  # a unit needs files to begin with
    pair.run(f"{RUN} --data-size 256M")
    pair.run_everywhere("sync -f /srv")
    return pair


def srv_of(host):
    """Its /srv, without what the host has mounted there."""
    return host.disk.path / "srv"


def await_usage(host, *, mounts, devices):
    """Both are counted from outside. A mount in any namespace would keep the device attached."""
    attached = ["losetup", "--associated", srv_of(host) / ".beat.muster/btrfs.img"]

    def usage():
        mounted = host.read("/proc/1/mountinfo").count(" - btrfs /dev/loop") if host.is_up else 0
        return mounted, len(subprocess.check_output(attached).splitlines())

    what = f"{host} does not have {mounts} mounts and {devices} loop devices"
    until(lambda: usage() == (mounts, devices), what)


def assert_recovers(pair):
    await_snapshot(pair)
    holder, other = roles(pair)
    await_usage(holder, mounts=2, devices=1)
    await_usage(other, mounts=1, devices=1)
    assert set(holder.read(STARTS).splitlines()) == {"btrfs"}
    assert [path for host in pair for path in srv_of(host).rglob("beats")] == []


def assert_cannot_start_by_hand(host):
    host.run("systemctl start beat", code=None)
    assert not is_active(host, "beat")


def kill_worker(host):
    """The next worker is held back, because it would mount the image again at once."""
    host.write(NO_RESTART, "[Service]\nRestart=no\n")
    host.run("systemctl daemon-reload")
    host.crash(Service.WORKER)
    await_usage(host, mounts=0, devices=0)
    assert_cannot_start_by_hand(host)
    host.run(f"rm {NO_RESTART} && systemctl daemon-reload && systemctl start muster-worker")


def test_the_package_suggests_the_tools(pair):
    assert "btrfs-progs" in pair.run("dpkg-query --show --showformat='${Suggests}' muster")


def test_a_reboot_loses_nothing(pair):
    holder, _ = roles(pair)
    written = holder.run(READ)
    with faults.SHUTDOWN(holder):
        await_usage(holder, mounts=0, devices=0)
    holder, _ = roles(pair)
    assert holder.run(READ).startswith(written)
    assert_recovers(pair)


@pytest.mark.parametrize("role", [0, 1], ids=["holder", "replica"])
def test_a_dead_worker_leaves_no_mount(pair, role):
    kill_worker(roles(pair)[role])
    assert_recovers(pair)


def test_the_service_stays_off_while_no_image_can_be_mounted(pair):
    """/dev/loop-control remains, so the hosts are eligible, and the mount itself fails."""
    holder, _ = roles(pair)
    devices = holder.read(DEVICES)
    with faults.POWER_CUT(*pair):
        assert (srv_of(holder) / "beat").is_dir(), "the power cut has left no bare directory"
        for host in pair:
            await_usage(host, mounts=0, devices=0)
            host.write(DEVICES, devices.splitlines(keepends=True)[0])
    await_output(holder, "muster explain beat", "mount")
    for host in pair:
        assert_cannot_start_by_hand(host)
    for host in pair:
        host.write(DEVICES, devices)
        host.run("systemd-tmpfiles --create loop.conf")
    assert_recovers(pair)


def test_a_full_image_grows_after_the_death_of_its_worker(pair):
    holder, other = roles(pair)
    assert "No space left" in holder.run(f"cat /dev/urandom > {DIRECTORY}/ballast", code=1)
    await_output(holder, "muster status", "--data-size")
    kill_worker(holder)
    other.run(f"{RUN} --data-size 768M --replace")
    assert_recovers(pair)


def test_a_worker_that_stops_leaves_no_mount(pair):
    for host in pair:
        host.stop(Service.WORKER)
        await_usage(host, mounts=0, devices=0)
    pair.run_everywhere("systemctl start muster-worker")
