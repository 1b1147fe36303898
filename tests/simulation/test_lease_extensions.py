"""When the lease of a client ends, around a planned restart of its daemon."""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path

import pytest
import trio

from muster.store.handlers.lease_extensions import LeaseExtensions
from muster.store.handlers.transactions import LockHandlers
from muster_protocol.base import features
from muster_protocol.control.store import LeaseParams
from muster_protocol.store.commands import Done, Get
from muster_protocol.store.leases import EXPIRY_TIMEOUT_S, EXTENDED_EXPIRY_S, LEASES
from testkit.control import ME, audit_of
from testkit.node_cluster import node_cluster

pytestmark = pytest.mark.slow

LEASE = "1" * 32


class Daemon:
    """The handlers of one run."""

    def __init__(self, cluster, sim, directory):
        self.cluster = cluster
        self.sim = sim
        self.extensions = LeaseExtensions(sim.running.ports)
        self.extensions._directory = directory
        self.extensions._shutdown_file = directory / "shutdown"
        self.locks = LockHandlers(sim.running.ports, audit_of(sim), sim.process, self.extensions)

    async def renew(self, **more):
        params = LeaseParams(lease=LEASE, restart_check="marker", **more)
        return (await self.locks.leases_renew(params, ME)).extension

    async def stop(self):
        """Returns the extension that the next renewal gets."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.extensions.prepare_restart)
            await trio.sleep(2.0)
            return await self.renew()

    async def lasts_s(self):
        began = trio.current_time()
        while isinstance(await self.cluster.do(self.sim, Get(LEASES + LEASE)), Done):  # noqa: ASYNC110
            await trio.sleep(0.25)
        return pytest.approx(trio.current_time() - began, abs=1.0)


@contextlib.asynccontextmanager
async def two_runs(directory):
    async with node_cluster(3) as cluster:
        await cluster.start()
        leader = await cluster.founded()
        sim = next(each for each in cluster.nodes if each is not leader)
        await cluster.until(lambda: features.KEPT_LOCKS.in_cluster(sim.running.cluster_version()))
        old, new = (Daemon(cluster, sim, directory) for _ in range(2))
        await old.locks.leases_open(LeaseParams(lease=LEASE, restart_check="marker"), ME)
        yield old, new


async def test_a_holder_that_died_before_the_stop_gets_no_extension(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, _), trio.open_nursery() as nursery:
        nursery.start_soon(old.extensions.prepare_restart)
        assert await old.lasts_s() == EXPIRY_TIMEOUT_S


async def test_a_host_that_shuts_down_extends_nothing(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, _):
        (tmp_path / "shutdown").mkdir()
        assert await old.stop() is None
        assert await old.lasts_s() == EXPIRY_TIMEOUT_S


async def test_an_extension_runs_out_if_the_daemon_stays_away(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, _):
        await old.stop()
        await old.locks.leases_open(LeaseParams(lease=LEASE), ME)  # a late repetition
        assert await old.lasts_s() == EXTENDED_EXPIRY_S


@pytest.mark.parametrize(("is_alive", "lasts_s"), [(False, 2.0), (True, EXPIRY_TIMEOUT_S)])
async def test_the_next_daemon_ends_the_lease_of_a_silent_holder(
    autojump_clock, tmp_path, is_alive, lasts_s
):
    async with two_runs(tmp_path) as (old, new), trio.open_nursery() as nursery:
        with Path((await old.stop()).marker).open() as marker:  # noqa: ASYNC230
            if is_alive:
                fcntl.flock(marker, fcntl.LOCK_SH)
            await trio.sleep(20.0)
            nursery.start_soon(new.extensions.end_earlier)
            assert await new.lasts_s() == lasts_s


async def test_a_holder_ends_its_own_extension(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, new):
        extension = await old.stop()
        await trio.sleep(20.0)
        assert await new.renew(unused_extension=extension.id) is None
        assert await new.lasts_s() == EXPIRY_TIMEOUT_S


async def test_the_end_of_one_extension_leaves_the_next_one_alone(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, new), trio.open_nursery() as nursery:
        first = await old.stop()
        nursery.start_soon(new.extensions.end_earlier)
        await trio.sleep(1.0)
        await new.extensions.prepare_restart()
        assert (await new.renew()).id != first.id
        await new.locks.leases_renew(LeaseParams(lease=LEASE, unused_extension=first.id), ME)
        assert await new.lasts_s() == EXTENDED_EXPIRY_S


async def test_a_quick_second_stop_waits_for_the_holders_of_the_first(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, new), trio.open_nursery() as nursery:
        with Path((await old.stop()).marker).open() as marker:  # noqa: ASYNC230
            fcntl.flock(marker, fcntl.LOCK_SH)
            nursery.start_soon(new.extensions.end_earlier)
            await trio.sleep(0.5)
            with trio.move_on_after(2.0) as waiting:
                await new.extensions.prepare_restart()
            assert waiting.cancelled_caught, "the holder has neither a marker nor a daemon"


async def test_a_daemon_ends_the_extensions_that_a_short_run_has_left(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (old, new), trio.open_nursery() as nursery:
        await old.stop()
        with trio.move_on_after(1.0):
            await Daemon(old.cluster, old.sim, tmp_path).extensions.end_earlier()
        nursery.start_soon(new.extensions.end_earlier)
        assert await new.lasts_s() == EXPIRY_TIMEOUT_S
    assert os.listdir(tmp_path) == []


async def test_a_daemon_that_stops_before_it_knows_the_version_keeps_the_markers(
    autojump_clock, tmp_path, monkeypatch
):
    async with two_runs(tmp_path) as (old, new):
        marker = Path((await old.stop()).marker)
        with monkeypatch.context() as patch:
            patch.setattr(new.sim.running.ports, "cluster_version", lambda: 0)
            await new.extensions.prepare_restart()
        await new.extensions.end_earlier()
        assert os.listdir(tmp_path) == [marker.name]


async def test_a_marker_that_a_power_cut_has_damaged_is_removed(autojump_clock, tmp_path):
    async with two_runs(tmp_path) as (_, new):
        (tmp_path / "restart-1").write_bytes(bytes(32))
        await new.extensions.end_earlier()
    assert os.listdir(tmp_path) == []
