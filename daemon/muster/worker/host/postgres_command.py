"""The command of a database's server, and the environment that `muster exec` shares with it."""

from __future__ import annotations

import os
import shutil
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from muster.entry_points import POSTGRES
from muster.worker.host.host_command import Commands, ProcessSpec
from muster.worker.host.processes import Processes
from muster.worker.instances import WHERE_TO_ALLOW, CannotStart
from muster_protocol.programs.exchange import CheckProgram
from muster_protocol.programs.postgres.declaration import SETTINGS_FILE, settings_of
from muster_protocol.programs.records import Task

CHECK_TIMEOUT_S: Final = 60.0
"""The check starts two interpreters, perhaps on a host that is still booting."""


def postgres_command(command: ProcessSpec, task: Task, data_below: str) -> ProcessSpec:
    """The server keeps its sockets and passwords beside its token, which is in memory. Errors:
    CannotStart."""
    settings = settings_of(task)
    directory = Path(data_below + settings.directory)
    if data_below and not directory.exists():  # a test cluster has no home for the user
        try:
            directory.mkdir(parents=True)
            os.chown(directory, command.account.uid, command.account.gid)
        except OSError as error:
            raise CannotStart(f"{directory}: {error.strerror}") from error
    runtime = Path(command.environment.get("MUSTER_TOKEN_FILE", "")).parent
    binaries = f"/usr/lib/postgresql/{settings.version}/bin:/usr/pgsql-{settings.version}/bin"
    variables = {
        "PATH": f"{binaries}:{command.environment.get('PATH', os.defpath)}",
        "PGDATA": str(directory / "data"),
        "PGHOST": str(runtime),
        "PGPORT": str(settings.port),
        "PGUSER": "postgres",
        "PATRONICTL_CONFIG_FILE": f"{runtime}/patronictl.yml",
        "MUSTER_PYTHON": sys.executable,
        "MUSTER_POSTGRES": next(x.content for x in task.files if x.path == SETTINGS_FILE).decode(),
    }
    return replace(
        command,
        argv=(sys.executable, "-Im", POSTGRES, "serve"),
        environment={**command.environment, **variables},
        stop_signal=signal.SIGTERM,  # only Patroni may stop PostgreSQL, and it needs its keys then
        is_watchdog=True,
    )


async def why_no_postgres(
    check: CheckProgram,
    commands: Commands,
    processes: Processes,
    host_address: str,
    allowed_addresses: Sequence[str],
) -> str:
    """All that this host lacks for a server; "" if nothing. Only the database's user can check the
    rest, so without it, this just looks for the packages."""
    settings = settings_of(check.task)
    lacks = []
    entries = []
    if settings.address and settings.address not in allowed_addresses:
        entries.append(f'"{settings.address}" to addresses')
    try:
        plain = commands.make(check.name, check.task, ())
        command = postgres_command(plain, check.task, commands.data_below)
        command = replace(command, argv=(*command.argv[:-1], "check", host_address))
        code, output = await processes.run_short(command, timeout_s=CHECK_TIMEOUT_S)
        if code:
            lacks.append(output.strip().rpartition("\n")[2] or f"its check ended with {code}")
    except CannotStart as error:
        if check.task.user in ("", *commands.accounts.allowed):
            lacks.append(str(error))
        else:
            entries.append(f'"{check.task.user}" to users')
        if not shutil.which("patroni"):
            lacks.append(
                f"it lacks packages: apt-get install patroni postgresql-{settings.version}"
            )
    if entries:
        lacks.append(f"add {' and '.join(entries)} under [worker] in {WHERE_TO_ALLOW}")
    return "; ".join(lacks)
