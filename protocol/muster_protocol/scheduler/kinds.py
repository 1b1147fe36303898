"""Which kind a program is (`kind`). `programs.declare` refuses one that would be of two kinds."""

from __future__ import annotations

from muster_protocol.programs.records import Container, Program
from muster_protocol.programs.slots import is_replicated
from muster_protocol.programs.workloads import (
    Address,
    Agent,
    Command,
    Group,
    Ingress,
    Unit,
    workload_of,
)
from muster_protocol.scheduler.kind import Kind
from muster_protocol.scheduler.kind_agent import AgentService
from muster_protocol.scheduler.kind_group import ReplicatedGroup
from muster_protocol.scheduler.kind_job import Job
from muster_protocol.scheduler.kind_keyed import KeyedClass
from muster_protocol.scheduler.kind_scheduled import BootJob, ScheduledJob
from muster_protocol.scheduler.kind_service import Service


def kind_of(program: Program) -> Kind:
    """The rules for this program."""
    task = program.task
    if program.at_boot:
        return BootJob(program)
    if program.cron:
        return ScheduledJob(program)
    if task.once:
        return Job(program)
    match workload_of(task):
        case Agent(code):
            return KeyedClass(program) if code.keyed else AgentService(program)
        case Command() | Unit() | Container() | Group() | Address() | Ingress():
            return ReplicatedGroup(program) if is_replicated(program) else Service(program)
