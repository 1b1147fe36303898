"""Digests of images, by the control methods, on the model of hosts and leaders."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from muster_protocol.access.rights import rights_of
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.exchange import TryFit
from muster_protocol.programs.images import HostImage
from muster_protocol.programs.records import PROGRAMS, Container, Program, Task, record_bytes
from muster_protocol.store.commands import Put
from testkit.program_cluster import ME, ProgramsDaemon

IMAGE = "registry.example.org/shop:latest"


@pytest.fixture
def daemon():
    """Its hosts find `daemon.found` under each tag."""
    made = ProgramsDaemon()
    made.found = HostImage("1", "sha256:1")
    made.cluster.look_up = lambda _host, lookup: None if lookup.source == "digest" else made.found
    return made


def shop(*command, container=None, **fields):
    task = Task(command=command, container=container or Container(image=IMAGE))
    return Program(task=task, **fields)


async def deploy(daemon, program, **more):
    result = await daemon.ask("programs.put", name="shop", program=program, replace=True, **more)
    daemon.run(15.0)
    return result


async def digests(daemon):
    history = await daemon.ask("programs.history", name="shop")
    return [each.program.task.container.digest for each in history.declarations], history.current


def hosts(daemon):
    return [daemon.cluster.names[host.node] for host, _ in daemon.cluster.running()]


async def test_a_failed_pull_returns_to_the_earlier_digest(daemon):
    await deploy(daemon, shop())
    daemon.found = HostImage("2", "sha256:2")
    await deploy(daemon, shop("exit", "1", "1", on_failure="rollback"), pull="a")
    assert await digests(daemon) == (["sha256:1", "sha256:2"], 1)
    assert (await deploy(daemon, shop())).outcome == "unchanged"


async def test_nothing_starts_without_its_digest_also_under_a_new_leader(daemon):
    daemon.found = HostImage(error="cannot pull")
    await deploy(daemon, shop())
    daemon.cluster.elect()
    assert (await deploy(daemon, shop())).outcome == "unchanged"
    assert hosts(daemon) == []


async def test_a_client_that_edits_the_tag_of_a_stored_record_gets_the_new_image(daemon):
    await deploy(daemon, shop())
    (row,) = (await daemon.ask("programs.list")).programs
    daemon.found = HostImage("2", "sha256:2")
    await deploy(daemon, shop(container=replace(row.program.task.container, image="shop:2")))
    assert await digests(daemon) == (["sha256:1", "sha256:2"], 2)


async def test_the_history_does_not_take_a_member_without_a_digest_for_changed(daemon):
    daemon.found = HostImage("1")
    db = Task(name="db", container=Container(image="postgres:17"))
    for tag in ("shop:1", "shop:2"):
        app = Task(name="app", container=Container(image=tag))
        await deploy(daemon, Program(task=Task(members=(db, app))))
    _, second = (await daemon.ask("programs.history", name="shop")).declarations
    assert second.changes == ["member app"]


async def test_a_preferred_host_gets_the_time_to_check_the_digest(daemon):
    cluster = daemon.cluster
    perform = cluster._do

    def slowly(host, machine, effect):
        is_slow = isinstance(effect, TryFit) and effect.check.task.container.digest
        cluster.heap.at(
            2 * bool(is_slow and host is cluster.hosts[2]), perform, host, machine, effect
        )

    cluster._do = slowly
    await deploy(daemon, shop(prefer=("h2",)))
    assert hosts(daemon) == ["h2"]


async def test_a_program_from_before_the_upgrade_gets_the_newest_image_that_its_hosts_have(daemon):
    daemon.cluster.registry.version = 5
    daemon.cluster.change(Put(PROGRAMS + "shop", record_bytes(shop())))
    daemon.run(15.0)
    daemon.cluster.registry.version = 6
    sources = set()

    def look_up(host, lookup):
        sources.add(lookup.source)
        age = daemon.cluster.hosts.index(host) % 2
        return HostImage(str(age), f"sha256:{age}", created=age)

    daemon.cluster.look_up = look_up
    assert (await deploy(daemon, shop())).outcome == "unchanged"
    problem = (await daemon.overview(deadline=0.0)).image_problems["shop"]
    assert problem.text.endswith("differs between hosts: 0 on h0, h2; 1 on h1")
    await deploy(daemon, shop("serve"))
    assert await digests(daemon) == (["", "sha256:1"], 2)
    assert sources.isdisjoint({"registry", "pull"})


async def test_older_workers_get_no_digest_that_they_would_ignore(daemon, monkeypatch):
    await deploy(daemon, shop())
    monkeypatch.setattr("muster_protocol.worker.machine.MINOR_MAX", 5)
    daemon.run(6.0)
    assert "is older" in str(await daemon.ask("programs.explain", name="shop"))
    with pytest.raises(Refused, match="is older"):
        await deploy(daemon, shop(), pull="a")
    await deploy(daemon, shop(container=Container(image="shop:2")))
    assert await digests(daemon) == (["sha256:1", ""], 2)
    assert (await daemon.ask("programs.list")).programs[0].rollout.state == "healthy"


async def test_only_hosts_that_may_run_the_new_version_pull_its_image(daemon):
    await deploy(daemon, shop(on=("h0",)))
    look_up = daemon.cluster.look_up
    pulling = set()

    def record(host, lookup):
        if lookup.source == "pull":
            pulling.add(daemon.cluster.names[host.node])
        return look_up(host, lookup)

    daemon.cluster.look_up = record
    await deploy(daemon, shop(on=("h1",)), pull="a")
    assert pulling == {"h1"}
    with pytest.raises(Refused, match="no host can run it"):
        await deploy(daemon, shop(labels={"disk": "sdd"}), pull="b")


async def test_a_pull_is_a_release_and_needs_its_right(daemon):
    ci = replace(ME, kind="token", name="ci", rights=rights_of(["deploy:shop"]))
    await deploy(daemon, shop())
    daemon.found = HostImage("2", "sha256:2")
    assert (await deploy(daemon, shop(), pull="a", caller=ci)).outcome == "changed"
    privileged = shop(container=Container(image=IMAGE, cap_add=("SYS_ADMIN",)))
    await deploy(daemon, privileged)
    daemon.found = HostImage("3", "sha256:3")
    with pytest.raises(Refused, match="whose container"):
        await deploy(daemon, privileged, pull="b", caller=ci)


@pytest.mark.parametrize("image", ["localhost/shop", f"shop@sha256:{'0' * 64}"])
async def test_a_pull_without_an_effect_is_refused(daemon, image):
    with pytest.raises(UsageError, match="no effect"):
        await deploy(daemon, shop(container=Container(image=image)), pull="a")
