"""Whole nodes with keepers, of which one is a clone, or cannot prove that it is none."""

from __future__ import annotations

import pytest
import trio
from msgspec.structs import replace

from muster_protocol.errors import Refused
from muster_protocol.programs.records import DataRules
from testkit.control import ask
from testkit.kept_site import VOLUME_TASK, kept_site, seeded

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("is_reboot", [False, True])
@seeded
async def test_a_worker_with_proof_needs_not_wait_for_a_long_lease(is_reboot: bool) -> None:
    async with kept_site("90s") as site:
        victim = site.followers[0]
        before = site.epochs()
        if is_reboot:
            await site.cluster.power_off(victim)
            await site.cluster.start(victim)
        else:
            site.workers.kill_worker(site.workers.host(victim))
        await site.cluster.until(lambda: site.epochs() - before, 10.0)


@seeded
async def test_a_worker_without_proof_waits_until_an_operator_confirms() -> None:
    async with kept_site() as site:
        victim = site.followers[0]
        await site.pause(600.0)
        host = site.workers.host(victim)
        host.sessions_place = None
        site.workers.kill_worker(host)
        await trio.sleep(3.0)
        with pytest.raises(Refused, match="repeat this"):
            await ask(site.leader, "hosts.confirm", node=victim.name)
        await trio.sleep(60.0)
        assert site.on(victim.name) == []
        problems = (await ask(site.leader, "status")).problems
        assert any(f"{victim.name} gets no lease" in each.what for each in problems)
        await ask(site.leader, "hosts.confirm", node=victim.name)
        await site.cluster.until(lambda: site.on(victim.name), 10.0)


@seeded
async def test_a_clone_that_gives_way_returns_its_lease_at_once_and_gets_no_other() -> None:
    async with kept_site("90s") as site:
        clone = site.followers[0]
        clone.components.failure.swim._identity.has_yielded = True
        assert await site.moved_s(clone) < 10.0
        await trio.sleep(30.0)
        overview = await site.leader.components.hosting.overview(
            deadline=site.leader.host.clock.now() + 5.0
        )
        assert clone.me not in [each.node for each in overview.leases]
        assert not clone.components.hosting.keeper.is_running


@pytest.mark.parametrize("has_replica", [False, True])
@seeded
async def test_a_volume_starts_on_a_copied_disk_only_by_an_operator_s_word(
    monkeypatch: pytest.MonkeyPatch, has_replica: bool
) -> None:
    """Its mark outranks the replicas, however old the copy is."""
    async with kept_site() as site:
        victim = site.followers[0]
        on = {} if has_replica else {"on": (victim.name,)}
        await site.run("wiki", victim, VOLUME_TASK, data=DataRules(every_s=5.0), **on)
        await trio.sleep(8.0)
        host = site.workers.host(victim)
        send = site.workers.send
        monkeypatch.setattr(
            site.workers,
            "send",
            lambda at, machine, renew: send(at, machine, replace(renew, is_copy=at is host)),
        )
        host.sessions_place = None
        site.workers.kill_worker(host)
        await trio.sleep(60.0)
        assert victim not in site.on("wiki")
        if has_replica:
            assert site.on("wiki")
            assert victim.components.hosting.is_leased
            return
        problems = (await ask(site.leader, "status")).problems
        assert any("a clone with an outdated volume" in each.what for each in problems)
        await ask(site.leader, "hosts.confirm", node=victim.name)
        await site.cluster.until(lambda: site.on("wiki") == [victim], 10.0)
