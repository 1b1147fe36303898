"""The interface of a host, whichever back end runs it."""

from __future__ import annotations

import abc
import contextlib
import enum
import json
import logging
import os
import re
import shutil
import signal
import subprocess
import tomllib
from pathlib import Path
from typing import Any, Final

from hostkit import control_groups
from hostkit.disks import Disk
from hostkit.network import Lan
from hostkit.waiting import TIMEOUT_S, Failed
from muster.client.blocking import Client
from muster.node.commands.setting_up import with_settings

LOG: Final = logging.getLogger("hostkit")
"""pytest shows the commands and faults of a test that has failed."""

COMMAND_TIMEOUT_S: Final = 900.0


class Service(enum.StrEnum):
    """muster's processes, by the names of their units."""

    DAEMON = "musterd"
    KEEPER = "muster-keeper"
    WORKER = "muster-worker"
    API = "muster-api"


class Host(abc.ABC):
    """One host. Each fault has a method that ends it, and `hostkit.faults` pairs them. All methods
    may be called from any thread. Errors: Failed."""

    config: str
    socket: str
    """The paths of its configuration file and its control socket, as the host sees them."""
    shared: str
    """The path at which it sees `Lab.shared`."""

    def __init__(self, lan: Lan, number: int, name: str, group: str) -> None:
        self.lan = lan
        self.number = number
        self.name = name
        self.address = f"{lan.network}.{number}"
        self.disks: list[Disk] = []
        """The first has the volumes, and the last has the state of the daemon and the worker."""
        self._group = f"{group}/{name}"
        self._init = 0
        """Its first process, which has its namespaces; 0 while it is off."""
        self._last_command = ""

    def __repr__(self) -> str:
        return self.name

    # --- power ----------------------------------------------------------------------------------

    @property
    def is_up(self) -> bool:
        return bool(self._init)

    @abc.abstractmethod
    def boot(self) -> None:
        """Switch the host on, and start its services. In namespaces, they may not listen yet."""

    @abc.abstractmethod
    def power_off(self) -> None:
        """Shut the host down. Its services stop first."""

    def cut_power(self) -> None:
        """End all processes at once. The other hosts see no connection close, and the disks lose
        what was not synced.

        The processes are frozen first, or they would see the errors of the disks. They are killed
        last, because their end would unmount and sync the images of volumes.
        """
        LOG.info("%s loses its power", self.name)
        assert self.is_up, f"{self.name} is off already"
        images = [disk for disk in self.disks if disk.image]
        with self.frozen():
            for disk in images:
                disk.shut_down()
            self.isolate()
            self._end()
        for disk in images:
            disk.remount()
        self._mount()

    def lose_disks(self) -> None:
        """Cut the power, and replace the host by a new one with the same name and address."""
        if self.is_up:
            self.cut_power()
        for disk in self.disks:
            disk.erase()
        self._mount()

    def frozen(self) -> contextlib.AbstractContextManager[None]:
        """Pause all processes of the host. They can still be killed."""
        return control_groups.frozen(self.control_group)

    @property
    def control_group(self) -> Path:
        """The group of version 2 that has all its processes."""
        return control_groups.hierarchies()[0] / self._group

    def close(self) -> None:
        with contextlib.ExitStack() as stack:
            for disk in self.disks:
                stack.callback(disk.close)
                disk.release()
            self._end()

    @abc.abstractmethod
    def _mount(self) -> None:
        """Prepare its files after its disks were mounted."""

    def _end(self) -> None:
        """Kill all its processes, if it has any."""
        self._init = 0
        if self.control_group.exists():
            control_groups.kill(self.control_group)
        self.lan.remove(self.number)

    # --- network and disks ----------------------------------------------------------------------

    def isolate(self) -> None:
        """Let all packets from and to the host vanish. Its link stays up."""
        LOG.info("%s is cut off", self.name)
        self.lan.cut(self.number)

    def reconnect(self) -> None:
        LOG.info("%s is connected", self.name)
        self.lan.heal(self.number)

    def network(self) -> contextlib.AbstractContextManager[None]:
        """Let this thread open its sockets on this host. Errors: OSError if it is off."""
        return self.lan.at(self.number)

    def has_address(self, address: str) -> bool:
        """Whether its kernel has this address. Asking disturbs nobody."""
        try:
            table = Path(f"/proc/{self._init}/net/fib_trie").read_text()
        except OSError:
            return False
        return bool(re.search(rf" {re.escape(address)}\n +/32 host LOCAL", table))

    @property
    def disk(self) -> Disk:
        assert self.disks, f"{self.name} has no disk of its own"
        return self.disks[0]

    @property
    def state_disk(self) -> Disk:
        return self.disks[-1] if self.disks else self.disk

    # --- services -------------------------------------------------------------------------------

    @abc.abstractmethod
    def start(self, service: Service) -> None:
        """Start a service, unless it runs."""

    @abc.abstractmethod
    def stop(self, service: Service) -> None:
        """Ask a service to stop, and wait for its end."""

    @abc.abstractmethod
    def kill(self, service: Service) -> None:
        """Kill a service and what it has started. It stays dead until `start` or a boot."""

    @abc.abstractmethod
    def signal(self, service: Service, number: signal.Signals) -> None:
        """Send a signal to the main process of a service."""

    def crash(self, service: Service) -> None:
        """Kill a service, which then starts again."""
        self.kill(service)
        self.start(service)

    @abc.abstractmethod
    def log(self) -> str:
        """All that muster's services have logged. The host may be off."""

    # --- commands and files ---------------------------------------------------------------------

    @abc.abstractmethod
    def _execute(self, command: str, timeout_s: float) -> tuple[int, str]:
        """The exit code, and stdout and stderr in one text."""

    def run(
        self, command: str, *, code: int | None = 0, timeout_s: float = COMMAND_TIMEOUT_S
    ) -> str:
        """Run a shell command as root, and return all that it prints. It must end with this exit
        code; None allows any."""
        ended_with, output = self.attempt(command, timeout_s=timeout_s)
        if code is not None and ended_with != code:
            raise Failed(f"{self.name}: {command!r} ended with {ended_with}: {output}")
        return output

    def attempt(self, command: str, *, timeout_s: float = COMMAND_TIMEOUT_S) -> tuple[int, str]:
        """Like `run`, but returns the exit code too."""
        if command != self._last_command:
            LOG.info("%s$ %s", self.name, command)
        self._last_command = command
        if not self.is_up:
            raise Failed(f"{self.name} is off, and cannot run {command!r}")
        return self._execute(command, timeout_s)

    def succeeds(self, command: str) -> bool:
        return self.attempt(command)[0] == 0

    def json(self, command: str) -> Any:
        """Parse a command's output with `--json`, whatever its exit code; {} if it is empty."""
        return json.loads(self.run(f"{command} --json 2>/dev/null", code=None) or "{}")

    def client(self, timeout_s: float = TIMEOUT_S) -> Client:
        return Client(str(self.path(self.socket)), timeout_s=timeout_s, token="")

    def call(self, method: str, /, **params: object) -> Any:
        """Send one request of the control protocol. Errors: MusterError."""
        with self.client() as client:
            return client.call(method, **params)

    def path(self, path: str) -> Path:
        """A file of this running host, with what it has mounted, as the test can open it."""
        assert self.is_up, f"{self.name} is off"
        return Path(f"/proc/{self._init}/root{path}")

    def read(self, path: str) -> str:
        return self.path(path).read_text()

    def has(self, path: str) -> bool:
        return os.path.lexists(self.path(path))

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        """Write a file so that it survives a power cut."""
        place = self.path(path)
        for part in map(self.path, map(str, (path, *Path(path).parents[:-1]))):
            leads_out = part.is_symlink() and part.readlink().is_absolute()
            assert not leads_out, f"{part} leads out of {self.name}: name the file itself"
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_text(text)
        place.chmod(mode)
        subprocess.run(["sync", place, place.parent], check=True)

    def take(self, file: Path, folder: str = "/root") -> str:
        """Copy a file to the host. Returns its path there."""
        shutil.copy(file, self.path(folder))
        return f"{folder}/{file.name}"

    def configure(self, section: str, **settings: object) -> None:
        """Change settings of one line each. A running service takes them at its next reload."""
        self.write(self.config, _with(self.read(self.config), section, settings))


def _with(text: str, section: str, settings: dict[str, object]) -> str:
    for key in settings.keys() & tomllib.loads(text).get(section, {}).keys():
        text = re.sub(rf"(?ms)(^\[{section}\].*?)^{key} *=[^\n]*\n", r"\1", text, count=1)
    return with_settings(text, settings, section)


def execute(argv: list[str], environ: dict[str, str], timeout_s: float) -> tuple[int, str]:
    done = subprocess.run(
        argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        encoding="utf-8", errors="replace", env=environ, timeout=timeout_s, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout
