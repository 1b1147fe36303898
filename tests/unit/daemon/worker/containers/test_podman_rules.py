"""When the worker lets Podman write its rules again, and when the rules refuse a container."""

import contextlib
from ipaddress import ip_network
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from muster.base.netfilter.obstacles import Obstacle
from muster.base.netfilter.ruleset import Ruleset
from muster.base.world import TrioClock
from muster.worker.containers.attachments import Attachments
from muster.worker.containers.podman_rules import RELOADS_MAX, PodmanRules
from muster.worker.firewall_rules import Attachment, Bridge
from muster.worker.host.firewall import POLL_INTERVAL_S
from muster_protocol.programs.host_ports import parsed
from muster_protocol.programs.records import Container, Task

BRIDGE = Bridge("podman1", (ip_network("10.89.0.0/24"),), has_dns=True)
SITE = Attachment([BRIDGE], published=parsed(["8081:80"]))

MASQUERADE = "-A POSTROUTING -s 10.89.0.0/24 -j NETAVARK-1D87\n"
DNAT = "-A NETAVARK-DN-1D87 -p tcp -m tcp --dport 8080:8082 -j DNAT --to-destination 10.89.0.2\n"
NFT = {"inet netavark": "ip saddr 10.89.0.0/24 jump nv\ntcp dport 8081 dnat ip to 10.89.0.2:80"}
TRUSTED = "ip saddr 10.89.0.0/24 goto filter_FWD_trusted"


def rules(nat="", **nft):
    return Ruleset(nft, {4: {"nat": nat}})


@pytest.fixture
def instance(tmp_path):
    (tmp_path / "libpod-payload-1").mkdir()
    (tmp_path / "libpod-payload-1/cgroup.events").write_text("populated 1\n")
    return SimpleNamespace(running=SimpleNamespace(source=tmp_path), stopping=trio.Event())


@pytest.mark.parametrize(
    ("written", "left", "reloads"),
    [
        (rules(MASQUERADE + DNAT), rules(MASQUERADE + DNAT), 0),
        (rules(MASQUERADE + DNAT), rules(), 2),
        (rules(MASQUERADE + DNAT), rules(MASQUERADE), 2),  # a neighbour has started since
        (rules(MASQUERADE + DNAT), None, 0),  # muster's own rules are not back
        (rules(**NFT), rules(), 2),
        (rules(**NFT, **{"inet firewalld": TRUSTED}), rules(**NFT, **{"inet firewalld": ""}), 2),
        (rules(), rules(), 1),  # this Podman writes no rules
    ],
)
async def test_each_loss_of_its_rules_reloads_a_container_once(
    instance, autojump_clock, written, left, reloads
):
    present = written
    commands = []

    async def ask(*argv, timeout_s):
        nonlocal present
        present = Ruleset(*written)
        commands.append(argv)
        return 0, ""

    async def repair(at_once=False):
        return present

    host = SimpleNamespace(ask=ask, repair=repair, repairs=0, warning=lambda *_, **__: None)
    watcher = PodmanRules(host, host, clock=TrioClock(), logger=host)
    with watcher.watching("web", instance, SITE):
        for _ in range(3):
            with trio.move_on_after(5):
                await watcher.run()
            present = left and Ruleset(*left)
    assert commands == [("network", "reload", "web")] * reloads


async def test_reloads_end_if_the_rules_can_no_longer_be_listed(instance, autojump_clock):
    host = Mock(ask=AsyncMock(return_value=(0, "")), repair=AsyncMock(), repairs=0)
    watcher = PodmanRules(host, host, clock=TrioClock(), logger=host)
    with watcher.watching("web", instance, SITE):
        for listed, for_s in ((rules(MASQUERADE + DNAT), 5), (rules(), 300)):
            host.repair.return_value = listed
            with trio.move_on_after(for_s):
                await watcher.run()
    assert host.ask.await_count == RELOADS_MAX + 1


@pytest.mark.parametrize("mishap", ["flush in reload", "flush in listing", "flush after", "error"])
async def test_rules_that_were_never_seen_come_back_after_a_second_mishap(
    instance, autojump_clock, mishap
):
    host = Mock(repair=AsyncMock(return_value=rules()), repairs=0)

    async def reload(*_argv, timeout_s):
        is_first = host.ask.await_count == 1
        if not is_first or mishap == "flush after":
            host.repair.return_value = rules(MASQUERADE + DNAT)
        host.repairs += is_first and mishap == "flush in reload"
        return int(is_first and mishap == "error"), ""

    host.ask = AsyncMock(side_effect=reload)
    watcher = PodmanRules(host, host, clock=TrioClock(), logger=host)
    with watcher.watching("web", instance, SITE):
        with trio.move_on_after(1.5 * POLL_INTERVAL_S):
            await watcher.run()
        assert host.ask.await_count == 1
        host.repair.return_value = rules()
        host.repairs += mishap == "flush in listing"  # muster's own table had been listed before it
        with trio.move_on_after(5):
            await watcher.run()
    assert host.ask.await_count == 2


@pytest.mark.parametrize(
    ("left", "errors", "expected"),
    [("", 0, ["a b"]), ("", 1, ["a b", "a"]), (DNAT, 0, ["a"])],
)
async def test_containers_without_their_ports_share_a_reload_and_retry_alone(
    instance, autojump_clock, left, errors, expected
):
    host = Mock(repair=AsyncMock(return_value=rules(left)), repairs=0)

    async def reload(*_argv, timeout_s):
        fails = host.ask.await_count <= errors
        host.repair.return_value = rules(MASQUERADE if fails else MASQUERADE + DNAT)
        return int(fails), ""

    host.ask = AsyncMock(side_effect=reload)
    watcher = PodmanRules(host, host, clock=TrioClock(), logger=host)
    with contextlib.ExitStack() as stack, trio.move_on_after(5):
        for name, ports in (("db", []), ("a", ["8080:80"]), ("b", ["8081:80"])):
            attachment = Attachment([BRIDGE], published=parsed(ports))
            stack.enter_context(watcher.watching(name, instance, attachment))
        await watcher.run()
    assert [" ".join(call.args[2:]) for call in host.ask.await_args_list] == expected


@pytest.mark.parametrize(("has_ingress", "reason"), [(False, "it drops: open it"), (True, "")])
async def test_a_dropping_forward_chain_is_no_obstacle_beside_the_ingress(has_ingress, reason):
    network = "driver=bridge internal=false dns=false bridge=podman0 10.88.0.0/16;"
    host = Mock(ask=AsyncMock(return_value=(0, network)))
    host.obstacle = AsyncMock(return_value=Obstacle("it drops", "open it"))
    task = Task(container=Container(image="x", routed=((80, 20_000),)))
    attachments = Attachments(host, host, host, host)
    assert await attachments.why_no_route(task, "192.0.2.1", has_ingress=has_ingress) == reason
