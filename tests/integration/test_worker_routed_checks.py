"""The health checks of routed containers, under a real worker and Podman."""

# ruff: noqa: F811 (the imported fixture is a parameter)

from __future__ import annotations

import pytest
from msgspec.structs import replace

from integration.test_containers import IMAGE
from integration.test_stack_neighbours import HOST, start_in_lan
from integration.test_stacks import Host, host, member, scope  # noqa: F401 (fixtures)
from muster_protocol.programs.exchange import CheckProgram, Phase, RunInstance
from muster_protocol.programs.records import Container, Health, Task

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.root]


def site(name: str, outside: int, target: str, *publish: str) -> Task:
    """It has only the page with its own name, so no other container passes its check."""
    serve = f"echo up >/{name}; exec busybox httpd -f -p 8000 -h /"
    container = Container(image=IMAGE, routed=((8000, outside),), publish=publish)
    return member(name, serve, container, health=Health(target=target))


@pytest.mark.parametrize("address", [HOST, "198.51.100.1"], ids=["own address", "behind NAT"])
def test_each_check_reaches_its_own_container(host: Host, address: str) -> None:
    leader = start_in_lan(host)
    leader.address = address
    single = replace(site("shop", 20001, "http://127.0.0.1:8000/shop"), name="")
    members = (
        site("wiki", 20002, "http://localhost:8000/wiki"),
        site("tcp", 20003, "127.0.0.1:8000"),
        site("blog", 20004, "http://127.0.0.1:8080/blog", "8080:8000"),
    )
    runs = (
        RunInstance("shop", "0", 7, 1, single),
        RunInstance("group", "0", 8, 1, Task(members=members, has_network=True)),
    )
    leader.order(*runs)
    assert leader.state(7, Phase.RUNNING).problem == ""
    assert leader.state(8, Phase.RUNNING).problem == ""
    assert (f"-d {HOST}/32 -p tcp -m tcp --dport 20001" in host.run("iptables-save")) == (
        address == HOST
    )

    def verdict(version: int, target: str) -> str:
        task = replace(single, health=Health(target=target))
        leader.order(*runs, CheckProgram("shop", version, task, alike_since=1))
        renewal = leader.until(lambda each: any(x.version == version for x in each.fits))
        return next(x.why_not for x in renewal.fits if x.version == version)

    assert verdict(2, "http://localhost:8000/shop") == ""
    assert verdict(3, "http://127.0.0.1:8000/wiki").endswith("it answers with status 404")
