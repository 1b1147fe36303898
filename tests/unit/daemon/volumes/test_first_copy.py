"""A start that has to copy the files shows its progress, has no deadline, and can be stopped."""

from __future__ import annotations

import queue
import sys

import pytest
import trio

from muster.base.config.schema import WorkerSection
from muster.base.world import TrioClock
from muster.volumes import conversion, engines
from muster.volumes.messages import Begin
from muster.worker.instances import STOPPED_EARLY, OrderedInstance
from muster.worker.volumes import snapshots
from muster.worker.volumes.volumes import Volumes
from muster_protocol.effects import DeadlineReached
from muster_protocol.programs.exchange import (
    HealthChecked,
    HostFacts,
    HostLoad,
    Measured,
    Phase,
    RenewalReply,
    RunInstance,
)
from muster_protocol.programs.records import Task
from muster_protocol.worker.machine import WorkerMachine

RUN = RunInstance("app", "0", 7, 1, Task(command=("serve",), data="/srv/app"))

ENDLESS_COPY = """
import os, time
while os.write(0, b'{"is_busy": true, "size_bytes": 2048, "read_bytes": 4096}'):
    time.sleep(0.05)
"""


@pytest.mark.slow
def test_a_start_reports_what_it_has_copied(tmp_path, monkeypatch):
    reports = queue.Queue()

    def convert(*_):
        (tmp_path / "copy").write_bytes(bytes(10**6))
        while reports.get(timeout=60).size_bytes < 10**6:
            pass

    monkeypatch.setattr(conversion, "convert", convert)
    engines.prepare(tmp_path / "app", Begin(engine="btrfs"), reports.put)


async def test_a_stop_ends_the_copy_whose_progress_the_instance_shows(tmp_path, monkeypatch):
    monkeypatch.setattr(snapshots, "COMMAND", (sys.executable, "-c", ENDLESS_COPY))
    section = WorkerSection(data=("/srv",), data_below=str(tmp_path))
    volumes = Volumes(section, clock=TrioClock(), report=id, request_stream=bool)
    events = []

    def stop(event):
        events.append(event)
        instance.ask_to_stop()

    instance = OrderedInstance(RUN, stop)
    with trio.fail_after(60):
        status = await volumes.run(instance, trio.sleep_forever, killed=list)
    assert status.why == STOPPED_EARLY
    assert str(events[0].why).endswith("its files: 2 KiB written, 4 KiB read)")
    assert events[0].is_preparing


def test_the_copy_does_not_count_towards_the_age_of_an_instance():
    machine = WorkerMachine(facts=HostFacts(boot="b"), fresh_id=lambda: "1" * 32, now=0.0)
    machine.handle(DeadlineReached(), now=0.0)
    machine.handle(RenewalReply(1, machine.session, orders=(RUN,)), now=0.0)
    instance = machine.instances[RUN.epoch]
    machine.handle(HealthChecked(RUN.epoch, "", is_preparing=True), now=1.0)
    state = instance.state(Measured(HostLoad()), 3.0)
    assert (state.phase, state.age_s) == (Phase.STARTING, 2.0)
