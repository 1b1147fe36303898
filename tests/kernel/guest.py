"""A host that boots Debian's kernel, as user-mode Linux.

It begins as a container, because an installation is many times faster there. Its files then become
the disk of the guest. Its tap device and its processes are in the namespaces of the caller, and
end with them.
"""

from __future__ import annotations

import contextlib
import os
import shlex
import shutil
import signal
import socket
import subprocess
from pathlib import Path
from typing import Final

from systemd.containers import BRIDGE, COMMAND_S, ENVIRONMENT, Container, Failed

KERNEL: Final = "linux.uml"
MODULES: Final = Path("/usr/lib/uml/modules")
MEMORY_MIB: Final = 1536
BOOT_TIMEOUT_S: Final = 180.0
POWER_OFF_TIMEOUT_S: Final = 120.0
SHELL_PORT: Final = 2323

UNITS: Final = {
    # As with ifupdown, the address goes away during a shutdown.
    "address.service": """\
[Unit]
Wants=network.target
Before=network.target network-online.target
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -ec 'ip addr add {address}/24 dev eth0; ip link set eth0 up'
ExecStop=/bin/ip addr flush dev eth0
[Install]
WantedBy=multi-user.target
""",
    # This root shell needs no password, because the bridge has no way in or out.
    "shell.socket": """\
[Socket]
ListenStream=0.0.0.0:{port}
Accept=yes
[Install]
WantedBy=sockets.target
""",
    "shell@.service": """\
[Service]
ExecStart=-/bin/sh
StandardInput=socket
""",
}


def _run(*argv: str | Path) -> None:
    subprocess.run(argv, check=True, capture_output=True, text=True)


class Guest:
    """Has the name, the address and the files of a container."""

    def __init__(self, template: Container, work: Path) -> None:
        """`template` is running, and stays off afterwards."""
        self.name = template.name
        self.until = template.until
        self._address = template.address
        self._work = work
        self._tap = f"tap-{self.name}"
        self._kernel: subprocess.Popen[bytes] | None = None
        work.mkdir()
        self._make_disk(template)
        _run("ip", "tuntap", "add", self._tap, "mode", "tap")
        _run("ip", "link", "set", self._tap, "master", BRIDGE, "up")

    def _make_disk(self, template: Container) -> None:
        for name, text in UNITS.items():
            unit = text.format(address=self._address, port=SHELL_PORT)
            template.write(f"/etc/systemd/system/{name}", unit)
        template.run("systemctl enable address.service shell.socket")
        template.run("systemctl mask getty.target timers.target kmod-static-nodes")
        template.run("ln -sf /bin/busybox /sbin/modprobe")  # The tree has no kmod.
        template.power_off()
        root = template.upper.with_name("root")
        shutil.copytree(MODULES, root / "usr/lib/modules", symlinks=True, dirs_exist_ok=True)
        zeroed = "lazy_itable_init,assume_storage_prezeroed"
        _run("mkfs.ext4", "-q", "-E", zeroed, "-d", root, self._work / "disk", "16G")

    def boot(self) -> str:
        """Boot, and wait until systemd has started its services. Returns the kernel's release."""
        # Each system call switches between two processes, which is much faster on one core.
        core = max(os.sched_getaffinity(0))
        with (self._work / "console").open("ab") as console:
            self._kernel = subprocess.Popen(
                ["taskset", "--cpu-list", str(core), KERNEL, f"mem={MEMORY_MIB}M", "ubd0=disk",
                 "root=/dev/ubda", "rw", f"eth0=tuntap,{self._tap},52:54:00:00:00:01",
                 "con=null", "con0=null,fd:1", "ssl=null", "uml_dir=/run"],
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, cwd=self._work,
                # The guest's memory is a file in TMPDIR, and /run is a tmpfs of this test.
                env={**ENVIRONMENT, "HOME": "/run", "TMPDIR": "/run"}, process_group=0,
            )  # fmt: skip
        self.until(self._is_up, BOOT_TIMEOUT_S, "systemd does not come up")
        return self.run("uname --kernel-release").strip()

    def _is_up(self) -> bool:
        assert self._kernel is not None
        if self._kernel.poll() is not None:
            raise Failed(f"{self.name} does not boot")
        try:
            state = self.run("systemctl is-system-running --wait", code=None)
        except OSError:
            return False
        return state.strip() in ("running", "degraded")

    def power_off(self) -> None:
        """Shut the guest down. systemd stops its services first."""
        assert self._kernel is not None
        with contextlib.suppress(ConnectionError):  # The shutdown may end the shell first.
            self.run("systemctl poweroff", code=None)
        self._kernel.wait(POWER_OFF_TIMEOUT_S)
        self.cut_power()

    def cut_power(self) -> None:
        """End the guest at once. It loses its page cache, but nothing that has reached its disk."""
        assert self._kernel is not None
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._kernel.pid, signal.SIGKILL)
        self._kernel.wait()
        # This is process 1, so it inherits the kernel's threads, which hold the disk and the tap.
        with contextlib.suppress(ChildProcessError):
            while True:
                os.waitpid(-self._kernel.pid, 0)
        self._kernel = None

    def run(self, command: str, *, code: int | None = 0) -> str:
        """Like `Container.run`. Errors: Failed; OSError if the guest does not reply."""
        script = f"sh -c {shlex.quote(command)} </dev/null 2>&1; printf '\\0%d' $?; exit\n"
        with socket.create_connection((self._address, SHELL_PORT), COMMAND_S) as shell:
            shell.sendall(script.encode())
            with shell.makefile(encoding="utf-8", errors="replace") as reply:
                output, has_ended, status = reply.read().rpartition("\0")
        if not has_ended:
            raise ConnectionError(f"{self.name}: the shell has ended during {command!r}")
        if code is not None and int(status) != code:
            raise Failed(f"{self.name}: {command!r} ended with {status}: {output}")
        return output

    def last_lines(self) -> str:
        """The end of its journal, or of its console if it does not reply."""
        try:
            return self.run("journalctl --no-pager --lines=80 --unit='muster*'", code=None)
        except OSError:
            return (self._work / "console").read_text(errors="replace")[-6_000:]
