"""A pool is two ordinary agents: `NAME` runs functions on each host, and `NAME.queue` has the jobs.

Their classes are a part of muster. The code that travels with the first is the user's project.
"""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.records import AgentCode, Program, Task

CONSUMER_MODULE: Final = "muster.agents.pool.consumer"
QUEUE_MODULE: Final = "muster.agents.pool.queue"
"""Stored programs name these modules, so they never move."""

NAME_VARIABLE: Final = "MUSTER_POOL"
"""The pool's name. With it, two pools of one project share neither a process nor a log."""

PROCESSES_VARIABLE: Final = "MUSTER_POOL_PROCESSES"
"""The value of `--processes`."""


def queue_name(pool: str) -> str:
    """The name of a pool's queue."""
    return f"{pool}.queue"


def queue_program(pool: Program) -> Program:
    """The queue of a pool. It has none of the user's code, so a new version leaves it running."""
    task = Task(agent=AgentCode(module=QUEUE_MODULE), user=pool.task.user)
    return Program(task=task, on=pool.on, labels=pool.labels, email_to=pool.email_to)


def is_pool(task: Task) -> bool:
    """Whether this task runs the functions of a pool."""
    return task.agent is not None and task.agent.module == CONSUMER_MODULE


def is_pool_queue(task: Task) -> bool:
    """Whether this task is the queue of a pool."""
    return task.agent is not None and task.agent.module == QUEUE_MODULE
