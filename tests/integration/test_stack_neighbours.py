"""Several stacks on one host, under a real worker and Podman: who reaches which port."""

# ruff: noqa: F811 (the imported fixture is a parameter)

from __future__ import annotations

import os
import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from integration.test_containers import IMAGE
from integration.test_stacks import Host, host, member, scope  # noqa: F401
from integration.test_worker import Leader
from muster_protocol.programs.exchange import DataOrder, Phase, RunInstance, StopInstance
from muster_protocol.programs.records import Container, Health, Task

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.root]

HOST, SHOP, WIKI = "192.0.2.1", "192.0.2.101", "192.0.2.102"
SERVE = "echo $MUSTER_PROGRAM >/index.html; exec busybox httpd -f -h /"
WGET = ("busybox", "wget", "-Y", "off", "-qO-")
LAN = f"""
ip netns add outside
ip link add lan type veth peer name lan netns outside
ip address add {HOST}/24 dev lan; ip link set lan up
ip -n outside address add 192.0.2.2/24 dev lan; ip -n outside link set lan up
"""
CLIENTS = {
    "host": (),
    "outside": ("nsenter", "--net=/run/netns/outside"),
    "stack": ("podman", "exec", "muster-edge-0-web"),
}


def stack(*ports: str, address: str = "") -> Task:
    check = Health(target=f"http://{address or HOST}:{ports[0].split(':')[-2]}/")
    web = member("web", SERVE, Container(image=IMAGE, publish=ports), health=check)
    return Task(members=(web,), has_network=True, address=address and f"{address}/24")


def start_in_lan(host: Host) -> Leader:
    subprocess.run([*host.inside, "sh", "-ec", LAN], check=True)
    with host.worker.config.open("a") as file:
        file.write(f'addresses = ["{SHOP}/24", "{WIKI}/24"]\n')
    return host.start()


def hide_nft(directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    directory.mkdir()
    for folder in os.get_exec_path():
        for path in Path(folder).glob("*"):
            if path.name != "nft" and not (directory / path.name).is_symlink():
                (directory / path.name).symlink_to(path)
    monkeypatch.setenv("PATH", str(directory))


@pytest.mark.parametrize("firewall", ["nft", "iptables"])
def test_a_port_answers_only_at_its_declared_address(
    host: Host, monkeypatch: pytest.MonkeyPatch, firewall: str
) -> None:
    if shutil.which(firewall) is None:
        pytest.skip(f"needs {firewall}")
    if firewall == "iptables":
        hide_nft(host.directory / "path", monkeypatch)
    leader = start_in_lan(host)

    def check(*expected: tuple[str, str, str]) -> None:
        """Each is a client, a target, and the program that answers; "" if none does."""

        def get(client: str, target: str, answer: str) -> tuple[str, str, str]:
            limit = () if answer else ("busybox", "timeout", "2")
            return client, target, host.run(*CLIENTS[client], *limit, *WGET, target).strip()

        with ThreadPoolExecutor(12) as pool:
            replies = [pool.submit(get, *each) for each in expected]
            leader.until(lambda _: all(each.done() for each in replies))  # it renews the lease
        assert tuple(reply.result() for reply in replies) == expected

    ports = f"{SHOP}:80:80", "8081:80", "127.0.0.1:8082:80"
    shop = RunInstance("shop", "0", 7, 1, stack(*ports, address=SHOP))
    edge = RunInstance("edge", "0", 8, 1, stack("8090:80"))
    task = replace(stack(f"{WIKI}:80:80", address=WIKI), data=str(host.directory / "wiki"))
    wiki = RunInstance("wiki", "0", 9, 1, task, data=DataOrder(is_trial=True))
    leader.order(shop, edge, wiki)
    for epoch in (7, 8, 9):
        leader.state(epoch, Phase.RUNNING)
    ip = "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
    private = host.podman("inspect", ip, "muster-shop-0-web").strip()
    for_all = {
        SHOP: "shop",
        f"{SHOP}:8081": "shop",
        f"{HOST}:8081": "shop",
        f"{SHOP}:8090": "",
        f"{HOST}:8082": "",
        HOST: "",
        WIKI: "",  # it is on trial
    }
    check(
        *((client, *each) for client in CLIENTS for each in for_all.items()),
        ("host", "127.0.0.1:8082", "shop"),
        ("outside", f"{HOST}:8090", "edge"),
        ("host", private, "shop"),
        ("stack", private, ""),
    )

    leader.order(StopInstance("shop", "0", 7), edge, replace(wiki, data=DataOrder()))
    leader.state(7, Phase.ENDED)
    check(*((client, *each) for client in CLIENTS for each in ((WIKI, "wiki"), (SHOP, ""))))

    leader.order(StopInstance("edge", "0", 8), StopInstance("wiki", "0", 9))
    leader.state(8, Phase.ENDED)
    leader.state(9, Phase.ENDED)
    rules = host.run("sh", "-c", "nft list tables; iptables-save -t mangle")
    assert "muster" not in rules.lower()


def test_single_containers_publish_one_port_on_their_own_addresses(host: Host) -> None:
    leader = start_in_lan(host)
    shop, wiki = (
        RunInstance(name, "0", epoch, 1, replace(group.members[0], address=group.address))
        for name, epoch, ip in (("shop", 7, SHOP), ("wiki", 8, WIKI))
        for group in [stack(f"{ip}:80:80", address=ip)]
    )
    leader.order(shop, wiki)
    leader.state(7, Phase.RUNNING)
    leader.state(8, Phase.RUNNING)
    assert host.run("podman", "exec", "muster-wiki-0", *WGET, SHOP) == "shop\n"
    leader.order(StopInstance("shop", "0", 7), wiki)
    leader.until(lambda _: "muster-shop-0" not in host.podman.known())
    assert host.run(*CLIENTS["outside"], *WGET, WIKI) == "wiki\n"


def test_a_member_has_only_its_own_address_if_the_host_has_its_name(host: Host) -> None:
    base = host.directory / "hosts"
    base.write_text("127.0.0.1 localhost\n127.0.1.1 db.example.org DB # own\n192.0.2.9 nas\n")
    host.run("mount", "--bind", str(base), "/etc/hosts")
    text = "cat /etc/hosts; busybox hostname -i && echo it knows itself; sleep 1000"
    leader = host.start()
    task = Task(members=(member("db", text, user="1000"),), has_network=True)
    leader.order(RunInstance("shop", "0", 7, 1, task))
    leader.state(7, Phase.RUNNING)
    host.worker.wrote("shop", "db: it knows itself")
    entries = [line.lower().split()[1:] for line in host.worker.output("shop") if line[:3] == "db:"]
    assert [each for each in entries if "db" in each] == [["10.89.0.2", "db"]]
    assert ["192.0.2.9", "nas"] in entries
