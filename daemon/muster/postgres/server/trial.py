"""Finds out whether a new clone could start on this host, without touching the present data.

PostgreSQL fails in the same way for a mistyped setting as for damaged data, apart from the words of
its message. So this starts a second server with the same settings, on an empty database. That is no
standby, because it must not replay the archive, so `restore_command` is tried by itself.
"""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Final

from muster.postgres.server.host_check import is_port_taken
from muster.postgres.server.patroni import postgres_processes
from muster.postgres.server.place import Place, last_error, run_tool
from muster_protocol.errors import LocalError

TIMEOUT_S: Final = 120.0

RESTORE_TIMEOUT_S: Final = 30
"""For a file that the archive lacks. PostgreSQL would wait for ever, without streaming."""

NOT_FOUND_CODE_MAX: Final = 125
"""PostgreSQL ends a standby whose `restore_command` exits with a higher code, or by a signal."""

ISOLATED: Final = {
    "listen_addresses": "",
    "archive_mode": "off",
    "logging_collector": "off",
    "log_destination": "stderr",
    "external_pid_file": "",
    "cluster_name": "trial",
}
"""No client, archive or log of the real server sees this one."""

SMALL: Final = {"shared_buffers": "16MB", "huge_pages": "off"}
"""A running server has shown that it gets its memory, and there may be no second such amount."""


def why_no_start(place: Place, host: str) -> str:
    """Why PostgreSQL would not start here even with intact data; "" if it would."""
    directory = place.directory / "trial"
    is_running = bool(postgres_processes(place))
    try:
        if not is_running and is_port_taken(place, host):
            return f"port {place.settings.port} is in use"
        shutil.rmtree(directory, ignore_errors=True)  # initdb complains if something is left
        run_tool("initdb", "--no-sync", "--auth=reject", directory, timeout_s=TIMEOUT_S)
        _start_and_stop(place, directory, ISOLATED | (SMALL if is_running else {}))
    except (LocalError, OSError) as error:
        return str(error)
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    return ""


def _start_and_stop(place: Place, directory: Path, settings: dict[str, str]) -> None:
    with contextlib.suppress(FileNotFoundError):
        shutil.copy(place.data / "postgresql.auto.conf", directory)
    if (place.data / "postgresql.conf").exists():
        settings["config_file"] = str(place.data / "postgresql.conf")
    settings["data_directory"] = str(directory)
    settings["port"] = str(place.settings.patroni_port)  # it only names the socket's file
    settings["unix_socket_directories"] = str(place.runtime)
    words = [f"--{name}={value}" for name, value in settings.items()]
    options = shlex.join(words)
    log = directory / "log"
    pg_ctl = "pg_ctl", "--pgdata", directory, "--silent"
    try:
        run_tool(*pg_ctl, "start", "--log", log, "--options", options, timeout_s=TIMEOUT_S)
    except LocalError as error:
        raise LocalError(last_error(log.read_text(errors="replace")) or str(error)) from error
    finally:
        if (directory / "postmaster.pid").exists():
            run_tool(*pg_ctl, "stop", "--mode=immediate", timeout_s=TIMEOUT_S)
    query = "postgres", "-C", "restore_command", "-D", str(directory), *words
    if command := run_tool(*query, timeout_s=TIMEOUT_S).strip():
        _try_restore(place, command, directory / "restored")


def _try_restore(place: Place, command: str, target: Path) -> None:
    """Ask for the history of a timeline that does not exist, as each standby does at its start."""
    values = {"f": "7FFFFFFF.history", "p": str(target), "r": "0" * 24, "%": "%"}
    command = re.sub("%([fpr%])", lambda found: values[found[1]], command)
    argv = "timeout", "--signal=KILL", str(RESTORE_TIMEOUT_S), "sh", "-c", command
    null = subprocess.DEVNULL
    code = subprocess.call(argv, cwd=place.data, stdin=null, stdout=null, stderr=null)  # noqa: S603 (the operator's setting)
    if not 0 <= code <= NOT_FOUND_CODE_MAX:
        raise LocalError("its restore_command hangs, or cannot be run")
