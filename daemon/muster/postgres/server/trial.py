"""Finds out whether a new clone could start on this host, without touching the present data.

PostgreSQL fails in the same way for a mistyped setting as for damaged data, apart from the words of
its message. So this starts a second server with the same settings, on an empty database.
"""

from __future__ import annotations

import contextlib
import shlex
import shutil
from pathlib import Path
from typing import Final

from muster.postgres.server.host_check import is_port_taken
from muster.postgres.server.patroni import postgres_processes
from muster.postgres.server.place import Place, last_error, run_tool
from muster_protocol.errors import LocalError

TIMEOUT_S: Final = 120.0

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
    options = shlex.join(f"--{name}={value}" for name, value in settings.items())
    log = directory / "log"
    pg_ctl = "pg_ctl", "--pgdata", directory, "--silent"
    try:
        run_tool(*pg_ctl, "start", "--log", log, "--options", options, timeout_s=TIMEOUT_S)
    except LocalError as error:
        raise LocalError(last_error(log.read_text(errors="replace")) or str(error)) from error
    finally:
        if (directory / "postmaster.pid").exists():
            run_tool(*pg_ctl, "stop", "--mode=immediate", timeout_s=TIMEOUT_S)
