"""Three hosts that `muster init` and `muster join` set up. They keep a service of systemd, and its
address, on one of them."""

import pytest

from hostkit import faults, packages
from hostkit.booted import SECRET
from hostkit.systems import MINIMAL
from hostkit.waiting import until
from systemd.admin import (
    ADDRESS,
    await_healthy,
    await_output,
    is_guarded,
    processes_of,
    status_line,
)

SERVICE = """\
[Service]
ExecStart=/bin/sleep 10000
[Install]
WantedBy=multi-user.target
"""
RUN = f"muster run --unit stub.service --address {ADDRESS}/24"

FAILOVER_S = 30.0
"""Three times what the manual says."""


@pytest.fixture
def cluster(lab):
    """Its workers have not started yet."""
    cluster = lab.booted(system=MINIMAL)
    for host in cluster:
        host.write("/etc/systemd/system/stub.service", SERVICE)
        host.configure("worker", units=["stub.service"], addresses=[f"{ADDRESS}/24"])
    cluster[1].run("systemctl start musterd")  # too early: it has no secret, and waits
    cluster.form()
    for host in cluster:
        await_healthy(host, voters=3)
    return cluster


def test_a_host_leaves_and_joins_again_after_a_purge(cluster):
    """As docs/operating/install.md says."""
    member, host, _ = cluster
    member.run("muster kv put app/colour blue")
    host.run("muster leave --yes")
    until(lambda: host.shown("musterd", "ActiveState") == "inactive", "it does not leave")
    host.run("apt-get purge -y muster")
    host.install(packages.current())
    output = host.run(f"echo '{member.read(SECRET)}' | muster join {member.address}")
    assert f"{host.name} has joined: the cluster is healthy" in output
    assert host.run("systemctl is-enabled musterd") == "enabled\n"
    await_healthy(host, voters=3)
    assert "blue" in host.run("muster kv get app/colour")


def test_muster_names_the_hosts_on_which_a_service_runs_twice(cluster):
    keeps, second, third = cluster
    for host in (keeps, second):
        host.run("systemctl enable --now stub")
    before = processes_of(keeps, "stub")
    cluster.run_everywhere("systemctl enable --now muster-worker")
    assert f"stub.service runs on {keeps}, {second}" in third.run(RUN, code=1)
    second.run("systemctl stop stub")
    until(lambda: keeps.has_address(ADDRESS), "the cluster does not take it over")
    assert processes_of(keeps, "stub") == before

    # Somebody starts it on a host whose administrator has not listed it.
    third.configure("worker", units=[])
    third.run("systemctl reload muster-worker")
    until(lambda: not is_guarded(third, "stub"), "it cannot start")
    third.run("systemctl start stub")
    await_output(keeps, "muster explain stub", f"stub.service also runs on {third}: stop it there")
    third.configure("worker", units=["stub.service"])
    third.run("systemctl stop stub && systemctl reload muster-worker")
    until(lambda: is_guarded(third, "stub"), "it can start without the cluster")


def test_the_others_serve_on_when_the_leader_loses_its_power(cluster):
    leader = cluster.leader()
    one, two = others = cluster.without(leader)
    cluster.run_everywhere("systemctl enable --now muster-worker")
    leader.run(f"systemctl enable stub && {RUN} && muster move stub --to {leader}")
    leader.run(f"cd /tmp && muster new counter && muster run counter.py --prefer {leader}")
    assert leader.run("muster call counter add amount=5") == "5\n"
    assert leader.name in leader.run("muster where counter")
    assert processes_of(leader, "stub")
    leader.run("sync -f /srv")

    with faults.POWER_CUT(leader):
        one.run(f"muster kv put app/colour green --timeout {FAILOVER_S}")
        assert "green" in two.run("muster kv get app/colour")
        until(lambda: any(processes_of(x, "stub") for x in others), "it runs nowhere", FAILOVER_S)
        for host in others:
            until(lambda x=host: ", 2/3 voters, " in status_line(x), "systemd shows no loss")
            assert host.shown("musterd", "NRestarts") == "0"
            assert host.has_address(ADDRESS) == bool(processes_of(host, "stub"))
        assert one.run("muster call counter add") == "6\n"

    for host in cluster:
        await_healthy(host, voters=3)
    assert "green" in leader.run("muster kv get app/colour")
    assert not processes_of(leader, "stub")
