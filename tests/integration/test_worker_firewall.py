"""The worker's rules beside those of a host. The kernel judges, in network namespaces."""

# ruff: noqa: F811 (the imported fixture is a parameter)

from __future__ import annotations

import contextlib
import random
import shutil
import socket
import subprocess
from ipaddress import ip_network
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace

from hostkit.network import can_make_namespaces, in_network
from integration.test_containers import IMAGE
from integration.test_stack_neighbours import CLIENTS, HOST, SERVE, WGET, hide_nft, start_in_lan
from integration.test_stacks import host, member, scope  # noqa: F401 (fixtures)
from muster.base.config.schema import WorkerSection
from muster.base.logs import make_logger
from muster.base.netfilter.ruleset import generation
from muster.base.world import TrioClock
from muster.health.doctor.firewall import check_firewall
from muster.node.commands.local_cluster import wait_for
from muster.worker.firewall_rules import Attachment, Bridge
from muster.worker.firewall_tables import remove_all
from muster.worker.host.firewall import Firewall
from muster_protocol.programs.exchange import Phase, RunInstance
from muster_protocol.programs.host_ports import parsed
from muster_protocol.programs.records import Container
from testkit.daemons import IN_TIME_S

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.root,
    pytest.mark.skipif(not can_make_namespaces(), reason="needs root and network namespaces"),
    pytest.mark.skipif(
        not all(map(shutil.which, ("nft", "iptables"))), reason="needs nftables and iptables"
    ),
]

MEMBER, OUTSIDER = "192.0.2.2", "192.0.2.9"
ROUTED, PUBLISHED, UNDECLARED = 20001, 8081, 8082
BRIDGE = Bridge(
    "podman0", (ip_network("10.88.0.0/16"), ip_network("fd00:88::/64")), False, is_default=True
)
SITE = Attachment([BRIDGE], [ROUTED], parsed([f"{PUBLISHED}:80"]))
SECTION = WorkerSection(images=("*",))
DROPPED_AFTER_S = 0.3

WIRING = """
ip link set lo up
echo 1 >/proc/sys/net/ipv4/ip_forward; echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
echo 0 >/proc/sys/net/ipv6/conf/default/accept_dad
ip link add lan up type veth peer name eth netns {lan}
ip link add podman0 up type veth peer name eth netns {box}
ip address add 192.0.2.1/24 dev lan; ip address add fd00::1/64 dev lan
ip address add 10.88.0.1/16 dev podman0; ip address add fd00:88::1/64 dev podman0
nsenter -n -t {lan} sh -ec 'ip link set eth up; for n in 2 9; do
    ip address add 192.0.2.$n/24 dev eth; ip address add fd00::$n/64 dev eth nodad; done
    ip route add default via 192.0.2.1'
nsenter -n -t {box} sh -ec 'ip link set eth up
    ip address add 10.88.0.2/16 dev eth; ip address add fd00:88::2/64 dev eth nodad
    ip route add default via 10.88.0.1; ip route add default via fd00:88::1'
iptables -t nat -A PREROUTING -p tcp -d 192.0.2.1 -j DNAT --to 10.88.0.2:80
ip6tables -t nat -A PREROUTING -p tcp -d fd00::1 -j DNAT --to [fd00:88::2]:80
"""


def sh(script):
    return subprocess.check_output(["sh", "-ec", script], text=True)


@pytest.fixture
def reaches(monkeypatch):
    """Runs the test on a host that forwards all its ports to a container. Gives a function that
    connects from the host's network."""

    async def in_this_thread(function, *args, **_options):  # other threads have another network
        return function(*args)

    def network(pid):
        return in_network(Path(f"/proc/{pid}/ns/net"))

    def connect(source, port, address=HOST, timeout_s=IN_TIME_S):
        with network(lan), contextlib.suppress(OSError):
            socket.create_connection((address, port), timeout_s, (source, 0)).close()
            return True
        return False

    monkeypatch.setattr(trio.to_thread, "run_sync", in_this_thread)
    with contextlib.ExitStack() as stack:
        argv = "unshare", "--net", "sh", "-c", "echo $$; exec cat"
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        holders = [stack.enter_context(subprocess.Popen(argv, **pipes)) for _ in range(3)]
        here, lan, box = (int(each.stdout.readline()) for each in holders)
        stack.enter_context(network(here))
        sh(WIRING.format(lan=lan, box=box))
        with network(box):
            stack.enter_context(
                socket.create_server(("", 80), family=socket.AF_INET6, dualstack_ipv6=True)
            )
        assert connect(OUTSIDER, 80, "10.88.0.2")
        assert connect("fd00::9", ROUTED, "fd00::1")
        yield connect


def new_firewall():
    clock = TrioClock()
    logger = make_logger(level="info", format="json", wall=clock.wall)
    firewall = Firewall(SECTION, clock=clock, logger=logger)
    firewall.admit([HOST, MEMBER, "fd00::2"])
    return firewall


@pytest.mark.parametrize("tool", ["nft", "iptables"])
async def test_only_members_and_added_sources_reach_a_routed_port(
    reaches, tool, tmp_path, monkeypatch
):
    if tool == "iptables":
        hide_nft(tmp_path / "path", monkeypatch)
    firewall = new_firewall()
    async with firewall.attaching(SITE):
        assert reaches(MEMBER, ROUTED)
        assert reaches("fd00::2", ROUTED, "fd00::1")
        assert reaches(OUTSIDER, PUBLISHED)
        assert not reaches(OUTSIDER, ROUTED, timeout_s=DROPPED_AFTER_S)
        assert not reaches("fd00::9", ROUTED, "fd00::1", timeout_s=DROPPED_AFTER_S)
        assert not reaches(OUTSIDER, 80, "10.88.0.2", timeout_s=DROPPED_AFTER_S)

        sh("nft flush chain ip muster prerouting" if tool == "nft" else "iptables -t mangle -F")
        assert reaches(OUTSIDER, ROUTED)
        await firewall.repair(at_once=True)
        assert not reaches(OUTSIDER, ROUTED, timeout_s=DROPPED_AFTER_S)
        repaired = generation()
        await firewall.repair(at_once=True)
        assert generation() == repaired is not None

        firewall.apply_settings(replace(SECTION, route_sources=("192.0.2.0/28",)))
        await firewall.update()
        assert reaches(OUTSIDER, ROUTED)
        sh("iptables -t nat -F")
        with socket.create_server((HOST, ROUTED)):  # as Podman holds the port
            assert not reaches(MEMBER, ROUTED, timeout_s=DROPPED_AFTER_S)


async def test_declared_ports_pass_a_policy_but_no_rule_of_the_host(reaches):
    firewall = new_firewall()
    async with firewall.attaching(SITE):
        assert "MUSTER" not in sh("iptables-save")
        sh("iptables -P FORWARD DROP")
        for setting, ports in (("none", []), ("routed", [ROUTED]), ("all", [ROUTED, PUBLISHED])):
            firewall.apply_settings(replace(SECTION, open_ports=setting))
            await firewall.update()
            for port in (ROUTED, PUBLISHED, UNDECLARED):
                timeout_s = IN_TIME_S if port in ports else DROPPED_AFTER_S
                assert reaches(MEMBER, port, timeout_s=timeout_s) == (port in ports)
        own = f"-A FORWARD -s {OUTSIDER}/32 -j DROP"
        sh(f"iptables {own}")
        await firewall.repair(at_once=True)
        assert reaches(MEMBER, PUBLISHED)
        assert not reaches(OUTSIDER, PUBLISHED, timeout_s=DROPPED_AFTER_S)
    remove_all()
    assert sh("iptables -S FORWARD").splitlines() == ["-P FORWARD DROP", own]
    assert "muster" not in sh("nft list ruleset").lower()


KNOWN = (
    "", "ct state new", "ct state { invalid, untracked }", "ct status dnat", "meta l4proto udp",
    "ip saddr 192.0.2.0/24", "ip saddr != { 192.0.2.2, 10.0.0.0/8 }", "ip6 saddr != fd00::2",
    'iifname "podman*"', 'oifname != "docker0"', "icmp type echo-request",
    "ct state vmap { invalid : drop, established : accept };",
)  # fmt: skip
UNKNOWN = (
    'iifname "lan"',
    'oifname "pod*"',
    "tcp dport 81",
    "ct status & dnat == 0",
    "meta mark 0",
)


def load_forward_chain(rules, inner=(), policy="drop"):
    hook = f"type filter hook forward priority 0; policy {policy}"
    lines = "chain inner {", *inner, "}", "chain forward {", hook, *rules, "}"
    text = "\n".join(
        ["add table inet own", "delete table inet own", "table inet own {", *lines, "}"]
    )
    subprocess.run(["nft", "-f", "-"], input=text + "\n", text=True, check=True)


def test_the_doctor_warns_only_of_chains_that_drop_and_its_rules_help(reaches):
    rng = random.Random(1)
    warnings = 0
    for conditions in (KNOWN, KNOWN + UNKNOWN) * 20:
        verdicts = "accept", "drop", "reject", "return", "counter", "jump inner", "goto inner"
        inner = [f"{rng.choice(conditions)} {rng.choice(verdicts[:5])}" for _ in range(2)]
        rules = [f"{rng.choice(conditions)} {rng.choice(verdicts)}" for _ in range(3)]
        policy = rng.choice(("accept", "drop"))
        load_forward_chain(["ct state established accept", *rules], inner, policy)
        if fix := check_firewall(SECTION, [MEMBER], uid=0).fix:
            warnings += 1
            assert not reaches(MEMBER, ROUTED, timeout_s=0.05), (rules, inner, policy)
            load_forward_chain([fix.partition(": ")[2], *rules], inner, policy)
            assert check_firewall(SECTION, [MEMBER], uid=0).verdict == "OK"
        if fix or conditions is KNOWN:
            assert reaches(MEMBER, ROUTED), (rules, inner, policy)
    assert 5 < warnings < 35


def test_a_routed_container_runs_once_it_is_forwarded_and_survives_a_flush(host):
    leader = start_in_lan(host)
    task = member("", SERVE, Container(image=IMAGE, routed=((80, ROUTED),)))
    leader.order(RunInstance("shop", "0", 7, 1, task))
    leader.state(7, Phase.RUNNING)
    assert f"dport {ROUTED} -j DNAT" in host.run("iptables-save")

    def answers():
        get = *CLIENTS["outside"], "busybox", "timeout", "1", *WGET, f"{HOST}:{ROUTED}"
        return host.run(*get) == "shop\n"

    for _ in range(2):
        subprocess.run([*host.inside, "nft", "flush ruleset"], check=True)
        try:
            wait_for(lambda: leader.until(bool) and answers(), IN_TIME_S, "it does not answer")
        finally:
            print(host.worker.log.read_text())
        assert "table ip muster" in host.run("nft", "list tables")


async def test_a_table_that_iptables_cannot_parse_keeps_no_container_from_starting(reaches):
    sh("iptables -P FORWARD DROP; iptables -t mangle -P OUTPUT ACCEPT")
    sh("nft 'add chain ip mangle shaping; add rule ip mangle shaping ip dscp 1 accept'")
    firewall = new_firewall()
    firewall.admit([MEMBER])
    async with firewall.attaching(SITE):
        assert reaches(MEMBER, ROUTED)
        assert not reaches(OUTSIDER, ROUTED, timeout_s=DROPPED_AFTER_S)
        assert "DNAT" in (await firewall.repair()).iptables[4]["nat"]
