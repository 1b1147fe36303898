"""The words with which Podman runs a container."""

from __future__ import annotations

import signal

import pytest

from muster.base.config.schema import WorkerSection
from muster.worker.containers.options import (
    container_name,
    run_arguments,
    stop_signal,
    why_not_allowed,
)
from muster_protocol.programs.records import Container, Task

IMAGE = "registry.example.org/shop:7"


def test_options_stand_before_the_image_and_arguments_behind_it() -> None:
    container = Container(image=IMAGE, publish=("8080:80",), volumes=("/srv/a:/a:ro",))
    task = Task(container=container, command=("serve", "-v"), user="1000:50", directory="/app")
    assert run_arguments(task) == (
        "--user=1000:50", "--workdir=/app", "--volume=/srv/a:/a:ro", "--publish=8080:80", IMAGE,
        "serve", "-v",
    )  # fmt: skip


@pytest.mark.parametrize("network", ["host", "none", "container:db"])
def test_without_a_network_of_its_own_nothing_is_published(network: str) -> None:
    container = Container(image=IMAGE, publish=("8080:80",), network=network)
    assert run_arguments(Task(container=container)) == (f"--network={network}", IMAGE)


def test_podman_takes_the_names_of_all_programs_and_members() -> None:
    assert container_name("shop", "0") == "muster-shop-0"
    assert container_name("db@north", "0", "redis:7 2") == "muster-db_north-0-redis_7_2"


def test_podman_gets_the_limits_so_that_the_container_sees_them() -> None:
    task = Task(container=Container(image=IMAGE), memory_bytes_max=2**28, cpus_max=0.5)
    assert run_arguments(task) == (
        "--memory=268435456",
        "--memory-swap=268435456",
        "--cpus=0.5",
        IMAGE,
    )


@pytest.mark.parametrize(
    ("names", "number"),
    [
        (("SIGQUIT", "QUIT", "quit", "3"), signal.SIGQUIT),
        (("SIGRTMIN+3", "rtmin+3", "37", "SIGRTMAX-27"), signal.SIGRTMIN + 3),
        (("SIGUSR1", "usr1"), signal.SIGUSR1),
        (("", "SIG_IGN", "0", "99", "nothing"), signal.SIGTERM),
    ],
)
def test_a_stop_signal_has_many_spellings(names: tuple[str, ...], number: int) -> None:
    assert set(map(stop_signal, names)) == {number}


def test_podman_gets_the_options_that_only_it_can_show() -> None:
    container = Container(image=IMAGE, entrypoint=(), pids_max=200, stop_signal="SIGRTMIN+3")
    assert run_arguments(Task(container=container, command=("sh",))) == (
        "--pids-limit=200", "--entrypoint=[]", "--stop-signal=37", IMAGE, "sh",
    )  # fmt: skip


@pytest.mark.parametrize(
    ("fields", "needed"),
    [
        ({"cap_drop": ("ALL",), "cap_add": ("CHOWN", "SETUID")}, ""),
        ({"security_options": ("no-new-privileges", "mask=/proc/x")}, ""),
        ({"ulimits": ("nofile=1024",), "read_only": True, "pids_max": 9}, ""),
        ({"cap_add": ("NET_RAW",), "security_options": ("label=disable",)}, ""),
        ({"cap_add": ("NET_RAW", "SYS_ADMIN")}, "SYS_ADMIN"),
        ({"cap_add": ("ALL",)}, "ALL"),
        ({"security_options": ("unmask=ALL",)}, "unmask=ALL"),
        ({"ulimits": ("memlock=-1",)}, "ulimit=memlock"),
    ],
)
def test_a_host_has_to_allow_only_what_gives_a_privilege(fields: dict, needed: str) -> None:
    section = WorkerSection(images=("*",), privileges=("NET_*", "label=disable"))
    why = why_not_allowed(Container(image=IMAGE, **fields), section)
    assert why.partition(" is not in [worker] privileges")[0] == needed
