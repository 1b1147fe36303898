"""Explains failures of programs by what only the user's machine knows."""

from __future__ import annotations

import errno
import os
from collections.abc import Sequence
from typing import TYPE_CHECKING

from muster.base.dev_clusters import host_of
from muster_protocol.programs.workloads import Command, workload_of

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.programs.records import Program


def file_hint(program: Program | None) -> str:
    """Advice if a command names a file of the current directory, which the hosts do not get; else
    "". The file may also be named as a module, such as `web:app`."""
    if program is None or not isinstance(workload_of(program.task), Command):
        return ""
    task = program.task
    if task.directory or task.deps:
        return ""
    modules = (word.partition(":")[0].replace(".", "/") + ".py" for word in task.command[1:])
    names = (name for name in (*task.command, *modules) if not os.path.isabs(name))
    if not (file := next(filter(os.path.isfile, names), "")):
        return ""
    return (
        f"{file} is in this directory, but programs start in their user's home: --deps --project . "
        f"sends a Python project, and if the hosts have the files, use --directory {os.getcwd()}"
    )


def port_hint(context: Context, output: Sequence[str]) -> str:
    """Advice if a program's last lines show that its port is taken in a test cluster; else ""."""
    is_taken = os.strerror(errno.EADDRINUSE).lower() in "\n".join(output).lower()
    if not (is_taken and host_of(context.target.path)):
        return ""
    return (
        "the hosts of a test cluster share this machine's ports: let the program listen on the "
        "address in its variable MUSTER_HOST_ADDRESS, and first stop what holds the port"
    )


def joined(*hints: str) -> str:
    """One hint of those that are not empty."""
    return "; ".join(filter(None, hints))
