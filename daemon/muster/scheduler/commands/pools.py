"""Declares the two programs of `muster run --pool`."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from muster.agents.commands import packing
from muster_protocol.errors import UsageError
from muster_protocol.programs import pools
from muster_protocol.programs.records import NAME, AgentCode, Dependencies, Task

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context

NOT_FOR_POOLS: Final = (
    *("command", "unit", "image", "members", "module", "project", "keyed", "directory"),
    *("once", "cron", "at_boot", "target", "port", "address", "where", "data"),
)

PROCESSES_MAX: Final = 256
"""For `--processes`. Each takes two of the 1,024 file descriptors that its parent usually has."""

REQUIREMENT: Final = "cloudpickle>=3"
"""A pool needs it beside the user's packages."""


def pool_task(
    name: str, task: Task, args: argparse.Namespace, context: Context, directory: str
) -> tuple[Task, dict[str, bytes]]:
    """The task of a pool, and the parameters that carry its files. Errors: UsageError."""
    path = os.path.join(directory, args.pool)
    _check(name, path, args)
    files = {}
    if args.deps:
        from pathlib import Path

        from muster.deps.bundle import locked

        files["lock"] = locked(
            Path(path), None, args.python, context, more=[REQUIREMENT], without=args.artifact_paths
        )
    files["code"] = packing.zipped(path, packing.project_files(path, args.artifact_paths))
    for warning in packing.warnings(path, args.artifact_paths):
        context.terminal.note(warning)
    variables = {pools.NAME_VARIABLE: name}
    if args.processes:
        variables[pools.PROCESSES_VARIABLE] = str(args.processes)
    task = replace(
        task,
        agent=AgentCode(module=pools.CONSUMER_MODULE, python="" if args.deps else args.python),
        deps=Dependencies() if args.deps else None,
        environment=task.environment | variables,
        may=(*task.may, f"use:{pools.queue_name(name)}") if task.may else (),
    )
    return task, files


def _check(name: str, path: str, args: argparse.Namespace) -> None:
    if not args.pool:
        raise UsageError("only a pool has `processes`: name its directory as `pool`")
    for option in NOT_FOR_POOLS:
        if getattr(args, option, None):
            raise UsageError(f"a pool has no `{option.replace('_', '-')}`: leave that out")
    if args.processes > PROCESSES_MAX:
        raise UsageError(f"`processes` is at most {PROCESSES_MAX} for each host")
    if not (os.path.isdir(path) or (os.path.isfile(path) and path.endswith(".py"))):
        raise UsageError(f"--pool {path}: there is no such directory or Python file")
    if re.match(NAME, pools.queue_name(name)) is None:
        raise UsageError(f"{pools.queue_name(name)} is too long a name for the pool's queue")


def queues_of(fields: dict[str, Any], context: Context) -> dict[str, dict[str, Any]]:
    """If these parameters of `programs.put` declare a pool: those of its queue, by its name.
    Errors: UsageError if another program has that name, or if the pool names another queue."""
    if not pools.is_pool(fields["program"].task):
        return {}
    pool = fields["name"]
    if fields["program"].task.environment.get(pools.NAME_VARIABLE) != pool:  # a renamed export
        advice = f'write env.{pools.NAME_VARIABLE} = "{pool}"'
        raise UsageError(f"this pool would not take its jobs from its own queue: {advice}")
    name = pools.queue_name(pool)
    context.require("programs.put", name)
    for row in context.client.programs.list().programs:
        if row.name == name and row.program and not pools.is_pool_queue(row.program.task):
            raise UsageError(f"the pool's queue needs the name {name}, which another program has")
    return {name: {"name": name, "program": pools.queue_program(fields["program"])}}
