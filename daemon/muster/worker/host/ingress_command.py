"""The ingress needs Caddy, HAProxy, and the right to listen on low ports of its host."""

from __future__ import annotations

import errno
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from typing import Final

from msgspec.structs import replace

from muster.entry_points import INGRESS
from muster.worker.host.host_command import Account, ProcessSpec
from muster_protocol.programs.ingress import Settings

PACKAGES: Final = ("caddy", "haproxy")

HAPROXY_MIN: Final = (2, 6)
"""Earlier versions add a server at run time only in their experimental mode, or not at all."""

VERSION_TIMEOUT_S: Final = 5.0

UNUSED_ADDRESS: Final = "127.255.255.254"
"""A port is taken there only if another server listens on all addresses."""


def ingress_command(command: ProcessSpec, *arguments: str) -> ProcessSpec:
    """The command of the ingress's task, as this installation runs it."""
    path = f"{command.environment.get('PATH', os.defpath)}:/usr/sbin"
    return replace(
        command,
        argv=(sys.executable, "-Im", INGRESS, *arguments),
        environment={**command.environment, "PATH": path},
        stop_signal=signal.SIGTERM,  # HAProxy has to outlive Caddy's last requests
        is_watchdog=True,  # orphaned proxies would only delay the restart
        account=replace(command.account, binds_low_ports=True),
    )


def why_no_ingress(
    command: ProcessSpec, settings: Settings, *, runs_here: bool, also_on: str = ""
) -> str:
    """Why this host cannot run the ingress; "" if it can. `also_on`: a second IP. Blocks."""
    path = ingress_command(command).environment["PATH"]
    if missing := [name for name in PACKAGES if shutil.which(name, path=path) is None]:
        return f"it lacks {' and '.join(missing)}: apt-get install {' '.join(missing)}"
    reason = why_not_haproxy(path, command.account)
    for listen in () if runs_here else filter(None, (settings.listen, also_on)):
        reason = reason or _why_not_ports(replace(settings, listen=listen))
    return reason


def _why_not_ports(settings: Settings) -> str:
    is_ipv6 = ":" in settings.listen
    is_wildcard = settings.local_address != settings.listen
    unused = "::1" if is_ipv6 else UNUSED_ADDRESS
    for port in (settings.http_port, settings.https_port):
        try:
            with socket.socket(socket.AF_INET6 if is_ipv6 else socket.AF_INET) as trial:
                trial.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                trial.bind((settings.listen if is_wildcard else unused, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                return f"it cannot listen on port {port}: {error.strerror}"
            advice = "if that is the host's own Caddy: systemctl disable --now caddy"
            where = "" if is_wildcard else " on all addresses"
            return f"another server has port {port}{where}; {advice}"
    return ""


def why_not_haproxy(path: str, account: Account) -> str:
    """The declaration can choose the `path`, so HAProxy runs as the program's user. Blocks."""
    is_other = account.uid != os.geteuid()
    try:
        done = subprocess.run(
            ["haproxy", "-v"],  # noqa: S607 (each host has its own)
            env={"PATH": path},
            user=account.uid if is_other else None,
            group=account.gid if is_other else None,
            extra_groups=account.groups if is_other else None,
            capture_output=True,
            errors="replace",
            timeout=VERSION_TIMEOUT_S,
            check=True,
        )
    except (OSError, subprocess.SubprocessError) as error:
        return f"its HAProxy does not run: {error}"
    found = re.search(r"version (\d+)\.(\d+)", done.stdout)
    if found and (int(found[1]), int(found[2])) < HAPROXY_MIN:
        needed = ".".join(map(str, HAPROXY_MIN))
        return f"it has HAProxy {found[1]}.{found[2]}, and muster needs {needed} or later"
    return ""
