"""A service that systemd watches takes its data along. It is frozen for each snapshot."""

import pytest

from hostkit import packages
from hostkit.systems import MINIMAL
from hostkit.waiting import until
from systemd.admin import await_quorum, is_active
from systemd.volume_unit import DIRECTORY, READ, RUN, await_snapshot, prepare, roles

FILES = 2_000
"""So many take long enough to scan that a command can meet a freeze. With more, there are fewer
snapshots, because a service stands still for at most 2 % of its time."""

IS_FROZEN = "grep -qs 1 /sys/fs/cgroup/system.slice/beat.service/cgroup.freeze"
IN_A_FREEZE = f"timeout 180 sh -c 'until {IS_FROZEN}; do :; done' &&"
"""The beginning of a command that has to meet a freeze."""

STOP_S = 8.0
"""A stop takes the last snapshot first. If it waited for the end of a freeze, systemd would need
TimeoutStopSec."""

THAW_S = 2.5
"""No freeze may last longer than 2 s, whatever happens."""


@pytest.fixture(scope="module")
def pair(shared_lab):
    pair = shared_lab.booted(2, system=MINIMAL)
    prepare(pair)
    pair.run(f"mkdir -p {DIRECTORY}/many && cd {DIRECTORY}/many && seq {FILES} | xargs touch")
    pair.run(f"{RUN} --data-every 1")
    return pair


def test_an_artifact_reaches_the_other_host_through_both_sandboxes(pair):
    first, other = pair
    digest = first.run("head -c 50M /dev/urandom | tee /root/weights | sha256sum").split()[0]
    options = f"--name sum --user nobody --on {other.name} --artifact w=/root/weights"
    output = first.run(f"muster run --once {options} -- sh -c 'sha256sum $MUSTER_ARTIFACT_W'")
    assert digest in output


def test_the_watchdog_does_not_notice_the_snapshots(pair, shared_lab):
    holder, _ = roles(pair)
    pid = holder.shown("beat", "MainPID")
    for _ in range(shared_lab.size(3, 5)):
        await_snapshot(pair)
    assert holder.shown("beat", "MainPID") == pid
    assert holder.shown("beat", "NRestarts") == "0"


def test_systemctl_stops_the_service_in_a_freeze(pair):
    holder, _ = roles(pair)
    holder.run(f"{IN_A_FREEZE} timeout {STOP_S} systemctl stop beat")
    assert holder.shown("beat", "Result") == "success"
    roles(pair)


def test_the_service_thaws_if_the_worker_dies_in_a_freeze(pair):
    holder, _ = roles(pair)
    holder.run(f"{IN_A_FREEZE} kill -KILL {holder.shown('muster-worker', 'MainPID')}")
    until(lambda: not holder.succeeds(IS_FROZEN), "it is still frozen", THAW_S)
    roles(pair)


def test_snapshots_go_on_after_an_upgrade(pair):
    """The worker runs on, and starts the new release for each connection."""
    for host in pair:
        host.install(packages.current(2))
        await_quorum(host, voters=2)
    await_snapshot(pair)


def test_nothing_is_lost_if_the_worker_stops_in_a_freeze(pair):
    holder, other = roles(pair)
    holder.run(f"{IN_A_FREEZE} systemctl stop muster-worker")
    assert holder.shown("muster-worker", "Result") == "success"
    until(lambda: is_active(other, "beat"), "the service does not move")
    assert other.run(READ).startswith(holder.run(READ))
    holder.run("systemctl start muster-worker")
