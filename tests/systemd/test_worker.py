"""One host with the worker: the cluster runs a service there that existed already."""

import time

import pytest

from hostkit import faults, packages
from hostkit.host import Service
from hostkit.systems import MINIMAL
from hostkit.waiting import until
from muster_protocol.programs.exchange import LEASE_S
from systemd.admin import (
    ADDRESS,
    await_healthy,
    await_keepers,
    found_by_hand,
    is_active,
    is_guarded,
    journal,
    output_of,
    processes_of,
    processes_with,
)

END_S = 2.0
"""A new worker may tell the leader soon that nothing of the last one is left."""

LATE_S = 0.5
"""Time to check, after the end of a lease. A leader waits for 2 s before it reassigns instances."""

STUBBORN = """\
[Service]
ExecStart=/bin/sh -c 'trap "" TERM; sleep 10000 & sleep 10000 & while :; do sleep 10000; done'
Restart=always
TimeoutStopSec=12
[Install]
WantedBy=multi-user.target
Alias=nick.service
"""
"""It has four processes, which all ignore SIGTERM."""

VARIABLES = "/run/muster-worker/units/stub.service"

TALKER = """\
[Service]
ExecStart=/bin/sh /etc/talker.sh
LogRateLimitBurst=1000000
ExecStopPost=/bin/echo last of ${MUSTER_EPOCH}
"""
TALK = r"""
trap 'echo stopping; exit 0' TERM
echo "first of $MUSTER_EPOCH"
seq 3000
printf 'binary \377\001\n'
printf '%020000d\n' 0
echo complaint >&2
test -e /run/talker.exit && exit "$(cat /run/talker.exit)"
while :; do sleep 1 & wait; done
"""
TALKED = [
    *map(str, range(1, 3001)),
    "binary \ufffd\x01",
    *("0" * count for count in (8192, 8192, 3616)),  # the log splits a line after 8,192 bytes
    "complaint",
]


def host_with_service(lab, **allowed):
    """A cluster of one. systemd has started stub.service before the worker."""
    (host,) = cluster = lab.booted(1, system=MINIMAL)
    host.write("/etc/systemd/system/stub.service", STUBBORN)
    host.write("/etc/systemd/system/talker.service", TALKER)
    host.write("/etc/talker.sh", TALK)
    host.configure("worker", **allowed)
    found_by_hand(cluster)
    host.run("systemctl enable --now stub && systemctl enable --now muster-worker")
    await_service(host)
    return host


@pytest.fixture(scope="module")
def host(shared_lab):
    """The cluster runs the service, and a command with an address."""
    host = host_with_service(
        shared_lab,
        users=["muster-agents", "root"],
        units=["stub.service", "talker.service"],
        addresses=[f"{ADDRESS}/24"],
    )
    host.run("muster run --unit stub.service")
    host.run(f"muster run --name web --address {ADDRESS}/24 -- sleep 10000")
    assert host.has_address(ADDRESS)
    return host


def await_service(host):
    until(lambda: len(processes_of(host, "stub")) == 4, "the service does not run")


def await_both(host):
    await_service(host)
    until(lambda: host.has_address(ADDRESS), "the address does not come back")


def await_end_of_lease(host, old):
    until(lambda: not old & processes_of(host, "stub"), "the service runs on", LEASE_S + LATE_S)
    until(lambda: not host.has_address(ADDRESS), "the address stays", LATE_S)


def followers(host, unit):
    """The processes of journalctl that read this unit."""
    return processes_with(host, f"--unit={unit}.service")


def test_the_cluster_takes_over_a_service_that_runs_and_gives_it_back(lab):
    host = host_with_service(lab)
    before = processes_of(host, "stub")
    host.configure("worker", units=["nick.service"])
    output = host.run("systemctl reload muster-worker && muster run --unit nick.service", code=1)
    assert "nick.service is an alias: allow and name stub.service" in output
    assert not is_guarded(host, "stub")
    host.run("muster rm nick")

    host.configure("worker", units=["stub.service"])
    host.run("systemctl reload muster-worker && muster run --unit stub.service")
    assert is_guarded(host, "stub")
    assert processes_of(host, "stub") == before
    assert host.read(VARIABLES).startswith("MUSTER_EPOCH=")

    host.run("muster stop stub")
    until(lambda: not processes_of(host, "stub"), "it does not stop")
    host.run("systemctl start stub")
    assert not processes_of(host, "stub")
    assert "muster-worker" in host.run("systemctl status stub", code=None)

    host.run("apt-get remove -y muster")
    assert host.shown("muster-keeper", "MainPID") == "0"
    assert not host.has("/etc/systemd/system/stub.service.d")
    host.run("systemctl start stub")
    await_service(host)


def test_muster_logs_has_each_line_of_a_unit_once(host):
    host.run("muster run --unit talker.service")
    assert "complaint" in output_of(host, "talker")
    host.run("muster restart talker")
    until(lambda: output_of(host, "talker").count("complaint") == 2, "there is no second run")
    host.run("muster stop talker")
    until(lambda: not followers(host, "talker"), "journalctl goes on")
    until(lambda: output_of(host, "talker").count("last of") == 2, "lines are missing", END_S)

    lines = output_of(host, "talker")
    first, second = (line for line in lines if line.startswith("first of "))
    rest = [*TALKED, "stopping", "last of"]  # the worker's file of variables is empty at a stop
    assert first != second
    assert lines == [first, *rest, second, *rest]
    host.run("muster rm talker")


def test_the_death_of_the_worker_ends_the_service_and_the_address(host):
    """The next worker removes the address before it can report. The daemon hangs meanwhile, or it
    would give the address back before the test has looked."""
    old, (follower,) = processes_of(host, "stub"), followers(host, "stub")
    with faults.hung(Service.DAEMON)(host):
        host.crash(Service.WORKER)
        until(lambda: not old & processes_of(host, "stub"), "the service runs on", END_S)
        until(lambda: follower not in followers(host, "stub"), "journalctl is left", END_S)
        until(lambda: is_active(host, "muster-worker"), "the next worker does not start")
        assert not host.has_address(ADDRESS)
    await_both(host)


def test_the_death_of_the_worker_ends_what_has_left_its_control_group(host):
    """A scope is a group of its own, such as systemd makes for a login session."""
    host.run("muster run --name stray --user root -- systemd-run --scope sleep 7777")
    (old,) = processes_with(host, "7777")
    assert "muster-worker" not in host.read(f"/proc/{old}/cgroup")
    host.crash(Service.WORKER)
    until(lambda: old not in processes_with(host, "7777"), "it runs on", END_S)
    assert len(until(lambda: processes_with(host, "7777"), "it does not come back")) == 1
    host.run("muster rm stray")
    assert not processes_with(host, "7777")
    await_both(host)


@pytest.mark.parametrize("service", [Service.DAEMON, Service.KEEPER])
def test_the_programs_run_on_while_only_one_hangs(host, service):
    await_keepers(host)
    before = processes_of(host, "stub")
    with faults.hung(service)(host):
        time.sleep(1.5 * LEASE_S)  # the lease would end in this time
        assert processes_of(host, "stub") == before
        assert host.has_address(ADDRESS)


def test_the_worker_ends_the_programs_if_the_daemon_and_the_keeper_hang(host):
    await_keepers(host)
    old, worker = processes_of(host, "stub"), host.shown("muster-worker", "MainPID")
    with faults.hung(Service.DAEMON)(host), faults.hung(Service.KEEPER)(host):
        await_end_of_lease(host, old)
        assert host.shown("muster-worker", "MainPID") == worker
    await_both(host)


def test_the_kernel_ends_the_programs_of_a_worker_that_hangs(host):
    old = processes_of(host, "stub")
    faults.hung(Service.WORKER).begin(host)
    await_end_of_lease(host, old)
    await_both(host)


def test_systemctl_restart_of_the_service_is_no_failure(host):
    old, variables = processes_of(host, "stub"), host.read(VARIABLES)
    host.run("systemctl kill --signal=SIGKILL stub && systemctl restart stub")
    await_service(host)
    assert not old & processes_of(host, "stub")
    assert host.read(VARIABLES) == variables


def test_an_upgrade_restarts_neither_the_worker_nor_the_keeper_nor_the_service(host):
    units = "muster-worker", "muster-keeper"
    mains, service = [host.shown(x, "MainPID") for x in units], processes_of(host, "stub")
    assert "muster: muster-worker runs on" in host.install(packages.current(2))
    await_healthy(host, voters=1)
    assert [host.shown(x, "MainPID") for x in units] == mains
    assert processes_of(host, "stub") == service


def test_only_the_cluster_starts_the_service_after_a_reboot(host):
    host.power_off()
    host.boot()
    assert host.run("systemctl is-system-running", code=None) == "running\n"
    await_both(host)
    assert host.has("/etc/systemd/system/stub.service.d/zz-muster.conf")
    assert "unmet condition" in journal(host, "stub")


def test_a_member_a_job_and_a_unit_that_fails_show_their_lines(host):
    host.write("/root/group.toml", '[pair]\nmembers = [{ unit = "talker" }]\n')
    host.run("muster apply /root/group.toml --yes")
    until(lambda: "talker: complaint" in output_of(host, "pair"), "the member has none", END_S)
    host.run("muster rm pair")

    host.write("/run/talker.exit", "3")
    assert "complaint" in host.run("muster run --name fails --unit talker.service", code=1)
    host.run("muster rm fails", code=None)

    host.write("/run/talker.exit", "0")
    host.run("muster run --name job --once --unit talker.service")
    first, *lines = output_of(host, "job")
    lines.remove(first.replace("first", "last"))  # journald may read this stream before the other
    assert lines == TALKED
    host.run("muster rm job && rm /run/talker.exit")
    assert not followers(host, "talker")
