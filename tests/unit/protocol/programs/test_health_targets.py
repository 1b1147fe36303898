"""The address that the health check of a routed container dials."""

import pytest

from muster_protocol.programs.health_targets import routed_target
from muster_protocol.programs.records import Container, Health, Task
from muster_protocol.types import Address

HOST = "192.0.2.1"


def dialled(target, *publish, routed=((80, 20080), (8000, 20001))):
    container = Container(image="box", routed=routed, publish=publish)
    return routed_target(Task(container=container, health=Health(target=target)), HOST)


@pytest.mark.parametrize(
    ("target", "port"),
    [
        ("http://127.0.0.1:8000/up", 20001),
        ("https://me:word@LocalHost:8000/", 20001),
        ("http://127.0.0.1/", 20080),
        ("127.0.0.1:8000", 20001),
        ("[::1]:80", 20080),
    ],
)
def test_a_check_on_loopback_follows_the_routed_port(target, port):
    assert dialled(target) == Address(HOST, port)


@pytest.mark.parametrize(
    "target",
    ["", "127.0.0.1:81", "https://127.0.0.1/", "http://shop.test/", "192.0.2.1:80", "http://[/"],
)
def test_any_other_target_stays(target):
    assert dialled(target) is None


@pytest.mark.parametrize(
    "port", ["8000:8000", "8000:81", "127.0.0.1:8000:80", "0.0.0.0:8000:80", "7999-8001:80-82"]
)
def test_a_port_that_is_published_on_loopback_stays(port):
    assert dialled("127.0.0.1:8000", port) is None


@pytest.mark.parametrize("port", ["8080:8000", "8000:8000/udp", "192.0.2.80:8000:8000", "8000"])
def test_a_published_port_that_the_check_would_miss_changes_nothing(port):
    assert dialled("127.0.0.1:8000", port) == Address(HOST, 20001)


def test_a_program_without_routed_ports_keeps_its_target():
    assert dialled("127.0.0.1:8000", routed=()) is None
    assert routed_target(Task(health=Health(target="127.0.0.1:8000")), HOST) is None
