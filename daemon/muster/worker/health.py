"""The health checks of programs: whether a program works, and not only whether it runs."""

from __future__ import annotations

import errno
import os
import re
import ssl
import urllib.parse
from collections.abc import Awaitable, Callable
from typing import Final

import trio

from muster.base.world import Clock
from muster.version import __version__
from muster.worker.host.firewall import connect_for_check
from muster.worker.instances import CannotStart
from muster_protocol.base.addresses import basic_auth_of
from muster_protocol.errors import first_of
from muster_protocol.programs.records import Health
from muster_protocol.types import Address

STARTUP_INTERVAL_S: Final = 1.0
"""How often a program is checked before its first success, because `muster run` waits for that."""

INTERVAL_S_MIN: Final = 0.1

INTERIM_STATUS: Final = re.compile(rb"HTTP/1\.[01] 1\d\d")
INTERIM_RESPONSES: Final = re.compile(rb"\A(%b.*?\n\r?\n)+" % INTERIM_STATUS.pattern, re.DOTALL)
"""A server may send `103 Early Hints` before it knows whether it can answer (RFC 9110, 15.2)."""

HEAD_BYTES_MAX: Final = 65_536
"""Proxies take no longer head of a response either."""

RunCommand = Callable[[tuple[str, ...], float], Awaitable[tuple[int, str]]]
"""Runs a command as the program's user, within a time. Returns its exit code and its output."""


async def watch(
    health: Health,
    *,
    clock: Clock,
    run_command: RunCommand,
    report_health: Callable[[str, bool], None],
    has_disk_hung: Callable[[], Awaitable[bool]],
    could_restart: Callable[[], Awaitable[bool]],
    via: Address | None = None,
    is_candidate: Callable[[], bool] = bool,
) -> None:
    """Check a program that has just started. `report_health` gets each new result, "" if it works,
    and whether the program may keep running. If it may not, this ends.

    `has_disk_hung` probes the host's disk. A check that has failed because it hung does not
    count: the check may need that disk even if the program does not, and so would a restart.

    `could_restart`: whether somebody would start the program again. If not, the checks go on, and
    it keeps running. Otherwise a check that needs the network would turn a short outage of the
    network into a long one of the program.

    `via`: connect to this address. The request and the messages still name the check's target.
    `is_candidate`: whether the switch of the traffic still depends on it, and needs fresh results.
    """
    began = clock.now()
    failures = 0
    has_worked = False
    reported = None
    while True:
        reason = await try_once(health, clock, run_command, via)
        if reason != reported:
            report_health(reason, True)
            reported = reason
        is_due = has_worked or clock.now() - began >= health.start_period_s
        if not reason:
            failures = 0
            has_worked = True
        elif is_due and not await has_disk_hung():
            failures += 1
            if failures >= health.failures and await could_restart():
                report_health(f"its health check failed {failures} times: {reason}", False)
                return
        is_settled = has_worked and not is_candidate()
        interval_s = health.every_s if is_settled else min(STARTUP_INTERVAL_S, health.every_s)
        await clock.sleep(max(INTERVAL_S_MIN, interval_s))


async def try_once(
    health: Health, clock: Clock, run_command: RunCommand, via: Address | None = None
) -> str:
    """Why the program does not work; "" if it does."""
    if health.command:
        try:
            code, output = await run_command(health.command, health.within_s)
        except CannotStart as error:
            return str(error)
        last = output.splitlines()[-1:]  # curl writes its progress first, and the error last
        return ": ".join([f"exit code {code}", *last]) if code else ""
    return await why_unreachable(health.target, clock, within_s=health.within_s, via=via)


async def why_unreachable(
    target: str, clock: Clock, *, within_s: float, via: Address | None = None
) -> str:
    """Why a URL or HOST:PORT does not work; "" if it does."""
    shown = re.sub("//[^/]*@", "//", target)  # without `user:password@`
    with clock.move_on_after(within_s):
        try:
            return await _connect(target, via)
        except (OSError, ValueError, trio.BrokenResourceError) as error:
            return f"{shown}: {_reason(error)}"
    return f"{shown} did not answer within {within_s:g} s"


def _reason(error: Exception) -> str:
    """Why a connection failed. For HOST:PORT, trio hides the reason below its own."""
    if isinstance(error.__cause__, ExceptionGroup):
        first = first_of(error.__cause__)
        return os.strerror(first.errno or 0) if isinstance(first, OSError) else str(first)
    if isinstance(error, OSError) and error.errno in errno.errorcode:
        return os.strerror(error.errno or 0)
    return str(error)


async def _connect(target: str, via: Address | None) -> str:
    """Ask an HTTP server, or connect to HOST:PORT."""
    is_url = "://" in target
    url = urllib.parse.urlsplit(target if is_url else f"tcp://{target}")
    port = url.port or {"http": 80, "https": 443}.get(url.scheme, 0)
    if url.scheme not in ("http", "https", "tcp") or not url.hostname or not port:
        return f"{target} is neither an http or https URL nor HOST:PORT"
    to = via or Address(url.hostname, port)
    stream: trio.abc.Stream = await connect_for_check(to.host, to.port)
    async with stream:
        if url.scheme == "tcp":
            return ""
        if url.scheme == "https":
            stream = trio.SSLStream(stream, _any_certificate(), server_hostname=url.hostname)
        path = urllib.parse.urlunsplit(("", "", url.path or "/", url.query, ""))
        headers = {
            "Host": url.netloc.rpartition("@")[2],
            "User-Agent": f"muster/{__version__}",
            "Connection": "close",
        }
        if login := basic_auth_of(url):
            headers["Authorization"] = login
        lines = [f"GET {path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
        await stream.send_all("\r\n".join([*lines, "", ""]).encode())
        return await _status(stream)


async def _status(stream: trio.abc.Stream) -> str:
    head = b""
    while chunk := await stream.receive_some(4_096):
        head = INTERIM_RESPONSES.sub(b"", head + chunk)
        is_final = b"\n" in head and not INTERIM_STATUS.match(head)
        if is_final or len(head) > HEAD_BYTES_MAX:
            break
    status = re.match(rb"HTTP/1\.[01] (\d{3})", head)
    if status is None or INTERIM_STATUS.match(head):
        return "its answer is not HTTP"
    return "" if status[1] < b"400" else f"it answers with status {status[1].decode()}"


def _any_certificate() -> ssl.SSLContext:
    """Whether the program works does not depend on who has signed its certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
