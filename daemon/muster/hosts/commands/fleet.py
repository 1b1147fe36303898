"""The connections to all hosts of one command, and what it shows of them."""

from __future__ import annotations

import contextlib
import getpass
import os
import shutil
import socket
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self, TypeVar

import msgspec

from muster.control.cli.render import Block
from muster.hosts.commands.facts import Facts, probe
from muster.hosts.commands.hosts_file import HostsFile, destination_of
from muster.hosts.commands.shell import Away, Busy, Shell
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context

T = TypeVar("T")

RECONNECT_INTERVAL_S: Final = 7.0
"""`ufw limit ssh` blocks a client that connects six times in 30 s."""

THREADS_MAX: Final = 32


class HostLine(msgspec.Struct, frozen=True):
    host: str
    what: str


class HostsResult(msgspec.Struct, frozen=True, kw_only=True):
    """`changes`: what a command does, or the drift. `notices`: what it leaves as it is."""

    schema: str = "muster.hosts/1"
    changes: list[HostLine]
    notices: list[HostLine]


class Fleet:
    """`shells`, `facts`: by destination, of the hosts that are connected."""

    def __init__(self, context: Context, args: argparse.Namespace) -> None:
        """Errors: UsageError."""
        if shutil.which("ssh") is None:
            raise UsageError("muster hosts needs the program ssh: install OpenSSH's client")
        self.context = context
        self.shells: dict[str, Shell] = {}
        self.facts: dict[str, Facts] = {}
        self._args = args
        self._password: str | None = None
        self._printing = threading.Lock()
        operator = f"{context.environ.get('USER', 'somebody')}@{socket.gethostname()}"
        self._holder = f"`muster hosts {args.verb}` of {operator} (process {os.getpid()})"
        if args.verb == "check":
            self._holder = ""

    def __enter__(self) -> Self:
        # The path of a socket is short, and TMPDIR may be long.
        self._sockets = Path(tempfile.mkdtemp(prefix="muster-hosts-", dir="/tmp"))
        return self

    def __exit__(self, *_: object) -> None:
        for shell in self.shells.values():
            shell.close()
        shutil.rmtree(self._sockets)

    # --- connections ----------------------------------------------------------------------------

    def connect(self, file: HostsFile, destinations: Iterable[str]) -> dict[str, Away]:
        """Connect in turn, so that ssh can ask about host keys, and probe. Returns the errors of
        the hosts that are away. Errors: NotDone."""
        names = {entry.ssh: name for name, entry in file.hosts.items()}
        away = {}
        reached = []
        for destination in destinations:
            control = self._sockets / str(len(self.shells))
            shell = Shell(destination_of(destination), control, self._ask_password)
            self.shells[destination] = shell
            try:
                self._open(shell, may_prompt=self.context.may_prompt)
                reached.append(destination)
            except Away as error:
                away[destination] = error
                if name := names.get(destination):
                    error.hint += f". If it is dead or reinstalled: muster hosts replace {name} NEW"
            except Busy as error:
                if error.holder == self._holder:
                    reason = f"{shell.name} is the same machine as an earlier host"
                    raise UsageError(reason) from None
                raise
            shell.name = names.get(destination, destination)

        def read(destination: str) -> None:
            try:
                self._probe(file, destination)
            except Away as error:  # an earlier command's step has rebooted it
                away[destination] = error

        self.each(reached, read)
        return away

    def _open(self, shell: Shell, *, may_prompt: bool = False) -> None:
        if shell.open(self._holder, may_prompt=may_prompt) and self._holder:
            self.report(shell.name, "waiting for the step of an earlier command")

    def _probe(self, file: HostsFile, destination: str) -> None:
        self.facts.pop(destination, None)
        waits = bool(self._holder)
        self.facts[destination] = probe(self.shells[destination], file.files, waits=waits)

    def refresh(self, file: HostsFile) -> None:
        self.each(list(self.facts), lambda destination: self._probe(file, destination))

    def until_back(self, file: HostsFile, name: str) -> Facts:
        """Wait until a host answers, and runs no step. Errors: NotDone."""
        destination = file.hosts[name].ssh
        shell = self.shells[destination]
        deadline = time.monotonic() + self._args.wait
        while True:
            try:
                if not shell.is_open:
                    self._open(shell)
                self._probe(file, destination)
                return self.facts[destination]
            except (Away, Busy) as error:  # our own lock may outlast a broken connection
                if time.monotonic() > deadline:
                    what = f"{name} has not returned within {short_duration(self._args.wait)}"
                    how = f"repeat this when it is back, or: muster hosts replace {name} NEW"
                    raise NotDone(f"{what}: {error}", how) from error
            time.sleep(RECONNECT_INTERVAL_S)  # nothing announces that sshd is back

    def named(self, file: HostsFile) -> dict[str, Facts]:
        return {name: self.facts[x.ssh] for name, x in file.hosts.items() if x.ssh in self.facts}

    def use_cluster(self, file: HostsFile, names: Iterable[str]) -> None:
        """Let the context's client ask these hosts, whatever cluster the user is logged in to."""
        self.context.use(",".join(f"ssh://{file.hosts[name].ssh}" for name in names))

    def _ask_password(self, host: str) -> str:
        if self.context.may_prompt:
            same = "" if self._password is None else " (Enter for the previous one)"
            with contextlib.suppress(EOFError):
                typed = getpass.getpass(f"Password for sudo on {host}{same}: ")
                self._password = typed or self._password
        elif self._password is None:
            line = self.context.stdin.readline(1024).decode(errors="replace")
            self._password = line.rstrip("\r\n") or None
        if self._password is None:
            raise UsageError(
                f"{host}: sudo needs a password: type it, or give it on standard input"
            )
        return self._password

    def each(self, items: Sequence[T], work: Callable[[T], object]) -> None:
        """Work on all at once. A failure lets the others finish. Errors: the first one."""
        pool = ThreadPoolExecutor(THREADS_MAX)
        try:
            futures = [pool.submit(work, item) for item in items]
            errors = [error for future in futures if (error := future.exception())]
        finally:
            pool.shutdown(wait=False, cancel_futures=True)  # after a signal, `__exit__` ends them
        for error in errors[1:]:
            if not isinstance(error, MusterError):
                raise error
            self.context.terminal.error(str(error))
        if errors:
            raise errors[0]

    # --- output ---------------------------------------------------------------------------------

    def report(self, host: str, what: str) -> None:
        """Show the progress of a host."""
        with self._printing:
            for line in what.splitlines():
                self.context.terminal.note(f"{host}: {line}")

    def show(
        self, changes: Iterable[tuple[str, str]], notices: Iterable[tuple[str, str]] = ()
    ) -> None:
        result = HostsResult(
            changes=[HostLine(host, line) for host, what in changes for line in what.splitlines()],
            notices=[HostLine(*each) for each in notices],
        )
        self.context.show(result, _view)

    def is_confirmed(self) -> bool:
        return bool(self._args.yes) or self.context.is_confirmed("Go on?")

    def conclude(self, message: str) -> None:
        if not self.context.as_json:
            self.context.terminal.draw([message])


def _view(result: HostsResult) -> list[Block]:
    blocks: list[Block] = []
    for host in dict.fromkeys(each.host for each in (*result.changes, *result.notices)):
        blocks.append(host)
        blocks += (f"  - {each.what}" for each in result.changes if each.host == host)
        blocks += (f"  ! {each.what}" for each in result.notices if each.host == host)
    return blocks
