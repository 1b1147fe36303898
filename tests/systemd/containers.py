"""Containers that boot systemd, in namespaces that the calling process has entered before.

Mounts, the bridge and processes exist only in these namespaces. When the calling process ends, the
kernel removes all of them, whatever the reason. Only directories remain: the layers to which the
containers wrote, and the control groups. nspawn needs control groups of its own where systemd does
not run it.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, TypeVar

from hostkit.control_groups import frozen
from hostkit.disks import Disk
from testkit.hosts import Host

T = TypeVar("T")

BRIDGE: Final = "br0"
NETWORK: Final = "10.77.0"
BOOT_S: Final = 180.0
"""Twelve hosts may share two cores. A boot then takes more than a minute."""
POWER_OFF_S: Final = 20.0
COMMAND_S: Final = 120.0
PAUSE_S: Final = 0.1
ENVIRONMENT: Final = {
    "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    "LANG": "C.UTF-8",
    "DEBIAN_FRONTEND": "noninteractive",
}


class Failed(Exception):
    """A check failed. The text says what is wrong."""


def prepare() -> None:
    """Create the bridge, and mount a separate /run, because nspawn leaves locks and sockets
    there."""
    for command in (
        "mount -t tmpfs tmpfs /run",
        "ip link set lo up",
        f"ip link add {BRIDGE} type bridge",
        f"ip link set {BRIDGE} up",
    ):
        subprocess.run(command.split(), check=True, capture_output=True)


def join_bridge() -> None:
    """Give this process an address beside the hosts, as a client from outside."""
    subprocess.run(["ip", "addr", "add", f"{NETWORK}.1/24", "dev", BRIDGE], check=True)


class Container(Host):
    """One Debian host. Its number is the last part of its address."""

    def __init__(
        self, number: int, *, tree: Path, work: Path, options: Sequence[str] = (), name: str = ""
    ) -> None:
        """`options`: more for systemd-nspawn."""
        self.number = number
        self._options = options
        self.name = name or f"n{number}"
        self.address = f"{NETWORK}.{number}"
        self.upper = work / self.name / "upper"
        self._root = work / self.name / "root"
        self._log = work / self.name / "console"
        self._image = work / f"{self.name}.disk"
        self._tree = tree
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._init = 0
        self.prepare_disk()
        self._log.touch()

    def prepare_disk(self) -> None:
        """Give a host with an empty disk its files and its name."""
        self.mount()
        self.write("/etc/machine-id", f"{self.number:032x}\n")
        self.write("/etc/hostname", f"{self.name}\n")
        # Without this, dpkg spends most of its time on syncs. No test cuts the power meanwhile.
        self.write("/etc/dpkg/dpkg.cfg.d/unsafe-io", "force-unsafe-io\n")

    def mount(self) -> None:
        """Mount its files: a layer of its own above the tree."""
        layer = self.upper.with_name("work")
        for directory in (self.upper, layer, self._root):
            directory.mkdir(parents=True, exist_ok=True)
        options = f"lowerdir={self._tree},upperdir={self.upper},workdir={layer}"
        mount = ["mount", "-t", "overlay", "overlay", "-o", options, str(self._root)]
        subprocess.run(mount, check=True, capture_output=True)

    # --- power --------------------------------------------------------------------------------

    def boot(self) -> None:
        """Boot the host, and wait until systemd has started its services."""
        with self._log.open("ab") as log:
            self._nspawn = subprocess.Popen(
                ["systemd-nspawn", "--quiet", "--boot", "--register=no", "--keep-unit",
                 f"--machine={self.name}", f"--network-bridge={BRIDGE}",
                 "--console=pipe", f"--directory={self._root}", *self._options],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log,
                # As Debian 12 has it, also where this machine mounts version 1 as well.
                env={**os.environ, "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY": "1"},
                preexec_fn=lambda: _enter_group(self._group),
            )  # fmt: skip
        self._init = self.until(self._find_init, BOOT_S, "no process 1")
        self.until(self._gets_address, BOOT_S, "no network")
        self.until(self._is_up, BOOT_S, "systemd does not come up")

    def power_off(self, *, within_s: float = POWER_OFF_S) -> None:
        """Shut the host down. systemd stops its services first."""
        assert self._nspawn is not None
        os.kill(self._init, signal.SIGRTMIN + 4)  # systemd(1): poweroff.target
        try:
            self._nspawn.wait(within_s)
        except subprocess.TimeoutExpired as error:
            raise Failed(f"{self.name} does not power off") from error
        self._nspawn = None

    def _kill(self) -> None:
        if self._nspawn is None:
            return
        if self._init:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self._init, signal.SIGKILL)
        self._nspawn.kill()
        self._nspawn.wait()
        self._nspawn = None
        subprocess.run(["ip", "link", "del", f"vb-{self.name}"], check=False, capture_output=True)

    def frozen(self) -> contextlib.AbstractContextManager[None]:
        return frozen(_hierarchies()[-1] / self._group)

    def close(self) -> None:
        super().close()
        subprocess.run(["umount", "--lazy", self._root], check=False, capture_output=True)

    @property
    def _group(self) -> str:
        return f"{os.environ['MUSTER_TEST_GROUP']}/{self.name}"

    def _find_init(self) -> int:
        assert self._nspawn is not None
        if self._nspawn.poll() is not None:
            raise Failed(f"{self.name} does not boot: {self.console()}")
        pid = self._nspawn.pid
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
        return next((int(child) for child in children if _is_first(child)), 0)

    def _gets_address(self) -> bool:
        """Give the host its address some time after the start of the boot, as DHCP does. A daemon
        that starts earlier waits for it."""
        add = f"ip addr add {self.address}/24 dev host0 && ip link set host0 up && echo it is up"
        return self.run(add, code=None).endswith("it is up\n")

    def _is_up(self) -> bool:
        state = self.run("systemctl is-system-running", code=None)
        return state.strip() in ("running", "degraded")

    def console(self) -> str:
        return self._log.read_text(errors="replace")[-2_000:]

    # --- inside -------------------------------------------------------------------------------

    def run(self, command: str, *, code: int | None = 0, timeout_s: float = COMMAND_S) -> str:
        """Run a shell command on the host. Returns its stdout and stderr in one text.

        Errors: Failed if the exit code is not `code`. None allows any.
        """
        done = subprocess.run(
            ["nsenter", f"--target={self._init}", "--all", "/bin/sh", "-c", command],
            stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, errors="replace", env=ENVIRONMENT, timeout=timeout_s, check=False,
        )  # fmt: skip
        if code is not None and done.returncode != code:
            raise Failed(f"{self.name}: {command!r} ended with {done.returncode}: {done.stdout}")
        return done.stdout

    def until(self, condition: Callable[[], T], within_s: float, what: str) -> T:
        """Wait until the condition is true. Returns its value. Errors: Failed after `within_s`."""
        deadline = time.monotonic() + within_s
        while not (value := condition()):
            if time.monotonic() > deadline:
                raise Failed(f"{self.name}: {what} within {within_s:g} s")
            threading.Event().wait(PAUSE_S)
        return value

    def property(self, name: str) -> str:
        """A property of the service, as systemd shows it."""
        return self.run(f"systemctl show musterd --property={name} --value").strip()

    def journal(self) -> str:
        return self.run("journalctl --no-pager --output=cat --unit=musterd")

    # --- from outside ---------------------------------------------------------------------------

    def share(self, directory: Path, path: str) -> None:
        """Show a directory there, as network storage. Call this before the host boots."""
        place = self._root / path.lstrip("/")
        place.mkdir(parents=True, exist_ok=True)
        subprocess.run(["mount", "--bind", directory, place], check=True, capture_output=True)

    def add_disk(self, path: str, size_bytes: int) -> None:
        """Give it the disk that its faults hit, as for /var/lib/muster. Call this once, before the
        host boots."""
        assert self._disk is None
        self._disk = Disk(self._root / path.lstrip("/"), size_bytes, image=self._image)

    def proc(self, file: str) -> str:
        """A file of its process 1 in /proc; "" if the host is off. Reading it disturbs nobody."""
        try:
            return Path(f"/proc/{self._init}/{file}").read_text()
        except OSError:
            return ""

    def isolate(self) -> None:
        subprocess.run(["ip", "link", "set", f"vb-{self.name}", "nomaster"], check=True)

    def reconnect(self) -> None:
        subprocess.run(["ip", "link", "set", f"vb-{self.name}", "master", BRIDGE], check=True)

    # --- its files, from outside --------------------------------------------------------------

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        place = self._root / path.lstrip("/")
        if not place.resolve().is_relative_to(self._root.resolve()):
            raise Failed(f"{path} is a link that leads out of {self.name}: name the file itself")
        place.parent.mkdir(parents=True, exist_ok=True)
        place.write_text(text)
        place.chmod(mode)

    def read(self, path: str) -> str:
        return (self._root / path.lstrip("/")).read_text()

    def has(self, path: str) -> bool:
        return os.path.lexists(self._root / path.lstrip("/"))

    def take(self, file: Path) -> str:
        """Copy a file to the host's /root. Returns its path there."""
        (self._root / "root").mkdir(exist_ok=True)
        shutil.copy(file, self._root / "root" / file.name)
        return f"/root/{file.name}"


# --- control groups -------------------------------------------------------------------------------


def _hierarchies() -> list[Path]:
    """The control group hierarchies that nspawn uses: systemd's own one of version 1, and version
    2."""
    top = Path("/sys/fs/cgroup")
    if (top / "cgroup.procs").exists():
        return [top]
    return [path for path in (top / "systemd", top / "unified") if path.is_dir()]


def _is_first(pid: str) -> bool:
    """Whether this is process 1 of a container. Before it, nspawn has a child that only prepares
    the container."""
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return False
    levels = re.findall(r"^NSpid:(.*)", status, re.MULTILINE)[0].split()
    return len(levels) > 1 and levels[-1] == "1"


def _enter_group(name: str) -> None:
    for hierarchy in _hierarchies():
        group = hierarchy / name
        group.mkdir(parents=True, exist_ok=True)
        (group / "cgroup.procs").write_text("0")


def remove_groups(name: str) -> None:
    """Remove these control groups, as soon as all processes in them have ended."""
    deadline = time.monotonic() + POWER_OFF_S
    groups = [hierarchy / name for hierarchy in _hierarchies()]
    while any(group.exists() for group in groups) and time.monotonic() < deadline:
        for group in groups:
            for directory, _, _ in os.walk(group, topdown=False):
                with contextlib.suppress(OSError):
                    os.rmdir(directory)
        threading.Event().wait(PAUSE_S)
