"""Programs beside the faults: their beats show whether one has ever run twice."""

import time

from hostkit.beats import Beats
from hostkit.waiting import until
from muster_protocol.programs.records import Program, Task

START_TIMEOUT_S = 90.0


def start_programs(cluster, directory, failover):
    """Start as many programs as there are hosts, once all hosts have this setting in force."""

    def is_in_force():
        times = [host.failover for host in cluster.up.call("programs.list").hosts]
        return sum(x.setting == failover and not x.fallback for x in times) == len(cluster)

    until(is_in_force, "not all hosts are ready", START_TIMEOUT_S)
    programs = [Beats(directory / f"app-{host.name}") for host in cluster]
    for beats in programs:
        program = Program(task=Task(command=beats.command, stop_within_s=0.1))
        cluster.up.call("programs.put", name=beats.path.name, program=program)
    until(lambda: all_run(programs), "not all programs run", START_TIMEOUT_S)
    return programs


def all_run(programs):
    since = time.monotonic() - 1.0
    return all(any(run.last > since for run in beats.runs()) for beats in programs)
