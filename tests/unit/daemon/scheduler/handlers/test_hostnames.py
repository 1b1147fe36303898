"""The default hostname, and the declarations that get it."""

from __future__ import annotations

import random
import re

import pytest

from muster_protocol.base import features
from muster_protocol.programs.hostnames import default_hostname
from muster_protocol.programs.records import Container, Program, Task
from testkit.program_cluster import ProgramsDaemon


def test_each_name_gives_a_label_of_dns_and_each_instance_another():
    rng = random.Random(1)
    for _ in range(300):
        name = "".join(rng.choices("aZ0._@-", k=rng.choice((1, 5, 62, 63))))
        found = {default_hostname(name, each) for each in ("0", "1", "99", "web_1.lan", "n" * 63)}
        assert len(found) == 5
        assert all(re.fullmatch(r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)", each) for each in found), found


def broker(image="broker:1", *, in_group, network="host", volume="/srv/mq/a:/data"):
    container = Container(image=image, network=network, volumes=(volume,))
    if not in_group:
        return Program(task=Task(container=container, data="/srv/mq"))
    exporter = Task(name="exporter", container=Container(image="e", network="host"))
    members = (exporter, Task(name="broker", container=container))
    return Program(task=Task(members=members, data="/srv/mq"))


async def declared(daemon, program):
    result = await daemon.ask("programs.put", name="mq", program=program, replace=True)
    [row] = (await daemon.ask("programs.list")).programs
    tasks = row.program.task.members or (row.program.task,)
    return result.outcome, [each.container.hostname for each in tasks]


@pytest.mark.parametrize(("in_group", "names"), [(False, ["mq"]), (True, ["", "broker"])])
async def test_data_in_the_network_of_a_host_do_not_depend_on_its_name(in_group, names):
    daemon = ProgramsDaemon()
    assert await declared(daemon, broker(in_group=in_group)) == ("created", names)
    assert await declared(daemon, broker(in_group=in_group)) == ("unchanged", names)
    assert await declared(daemon, broker("broker:2", in_group=in_group)) == ("changed", names)


@pytest.mark.parametrize("in_group", [False, True])
async def test_a_container_that_has_run_by_the_name_of_its_host_keeps_that(in_group):
    daemon = ProgramsDaemon()
    needed = features.STABLE_HOSTNAMES.cluster_version
    daemon.node.cluster_version = lambda: needed - 1
    await declared(daemon, broker(in_group=in_group))
    daemon.node.cluster_version = lambda: needed
    _, names = await declared(daemon, broker("broker:2", in_group=in_group))
    assert not any(names)
