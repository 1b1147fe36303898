"""Measures the load of this host and the usage of its instances, for the leader."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from functools import partial

import trio

from muster.base.host_load import HostVitals
from muster.base.process_tree import Source
from muster.base.world import Clock
from muster.worker.groups.group import Group
from muster.worker.host.usage import Meter, totals
from muster.worker.instances import OrderedInstance, RunningInstance
from muster_protocol.programs.exchange import IDLE_RENEW_INTERVAL_S, HostLoad, Measured


async def report_usage(
    instances: Mapping[int, OrderedInstance], clock: Clock, report: Callable[[Measured], object]
) -> None:
    """Report from time to time how much the host and its instances use."""
    vitals = HostVitals()
    meter = Meter()
    usage = {}
    for tick in itertools.count():
        await clock.sleep(IDLE_RENEW_INTERVAL_S)
        reading = vitals.read()
        load = HostLoad(_free(reading.cpu_fraction), _free(reading.memory_fraction))
        if tick % 2:  # a thousand instances take 0.1 s
            sources = {
                (epoch, name): source
                for epoch, instance in instances.items()
                for name, source in _sources(instance.running).items()
                if source is not None
            }
            measure = partial(meter.measure, sources, now=clock.now())
            usage = await trio.to_thread.run_sync(measure)
        report(Measured(load, totals(usage), usage))


def _sources(running: RunningInstance | None) -> dict[str, Source | None]:
    if isinstance(running, Group):
        return {member.label: member.source for member in running.members}
    return {"": running.source} if running is not None else {}


def _free(used: float | None) -> float | None:
    return None if used is None else 1 - used
