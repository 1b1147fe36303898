"""The back end for Debian's own kernel, which boots as user-mode Linux.

A guest begins as a booted host, because an installation is many times faster there. That host's
files then become the guest's disk. The guest needs most of a core, or it loses its lease.
"""

from __future__ import annotations

import base64
import contextlib
import os
import shlex
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Final

from hostkit.booted import BootedHost, SystemdHost
from hostkit.host import LOG
from hostkit.systems import ENVIRONMENT
from hostkit.waiting import TIMEOUT_S, until

MODULES: Final = Path("/usr/lib/uml/modules")
MEMORY_MIB: Final = 1536
SHELL_PORT: Final = 2323
ENTER: Final = 'echo $$ >"$0/cgroup.procs"; exec "$@"'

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
    # This root shell needs no password, because the switch has no way in or out.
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


class Guest(SystemdHost):
    """A power cut loses its page cache, but nothing that has reached its disk. The test reaches it
    only through the switch, so it has no `path`, `client` or `network`."""

    def __init__(self, template: BootedHost, *, group: str, work: Path) -> None:
        """`template` is running, and stays off afterwards."""
        super().__init__(template.lan, template.number, template.name, group)
        self._work = work
        self._kernel: subprocess.Popen[bytes] | None = None
        work.mkdir()
        self._make_disk(template)
        self.lan.on_switch("tuntap", "add", f"p{self.number}", "mode", "tap")
        self.lan.on_switch("link", "set", f"p{self.number}", "up")

    def _make_disk(self, template: BootedHost) -> None:
        for name, text in UNITS.items():
            unit = text.format(address=self.address, port=SHELL_PORT)
            template.write(f"/etc/systemd/system/{name}", unit)
        template.write("/etc/modules-load.d/loop.conf", "loop\n")  # there is no udev to load it
        template.run("systemctl enable address.service shell.socket")
        template.run("systemctl mask kmod-static-nodes && ln -sf /bin/busybox /sbin/modprobe")
        template.power_off()
        modules = template.root / "usr/lib/modules"
        shutil.copytree(MODULES, modules, symlinks=True, dirs_exist_ok=True)
        zeroed = "lazy_itable_init,assume_storage_prezeroed"
        mkfs = ["mkfs.ext4", "-q", "-E", zeroed, "-d", template.root, self._work / "disk", "16G"]
        subprocess.run(mkfs, check=True, capture_output=True)

    def _mount(self) -> None:
        """Its kernel does that."""

    def boot(self) -> None:
        LOG.info("%s boots Debian's kernel", self.name)
        self.reconnect()
        self.control_group.mkdir(parents=True, exist_ok=True)
        # Each system call switches between two processes, which is much faster on one core.
        core = max(os.sched_getaffinity(0))
        with (self._work / "console").open("ab") as console:
            self._kernel = subprocess.Popen(
                ["sh", "-ec", ENTER, self.control_group, *self.lan.prefix(0),
                 "taskset", "--cpu-list", str(core), "linux.uml", f"mem={MEMORY_MIB}M", "ubd0=disk",
                 "root=/dev/ubda", "rw", f"eth0=tuntap,p{self.number},52:54:00:00:01:01",
                 "con=null", "con0=null,fd:1", "ssl=null", f"uml_dir={self._work}"],
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, cwd=self._work,
                # The guest's memory is a file in TMPDIR, and the sandbox has a tmpfs there.
                env={**ENVIRONMENT, "HOME": str(self._work), "TMPDIR": "/run/systemd/nspawn"},
                start_new_session=True,
            )  # fmt: skip
        self._init = self._kernel.pid
        until(self._has_booted, f"systemd does not come up on {self.name}")

    def _has_booted(self) -> bool:
        assert self._kernel.poll() is None, f"{self.name} does not boot: {self.log()[-2000:]}"
        with contextlib.suppress(OSError):
            return super()._has_booted()
        return False

    def power_off(self) -> None:
        with contextlib.suppress(ConnectionError):  # the shutdown may end the shell first
            self.run("systemctl poweroff", code=None)
        self._kernel.wait(TIMEOUT_S)
        self._end()

    def _end(self) -> None:
        super()._end()
        if self._kernel is not None:
            self._kernel.wait()

    def _execute(self, command: str, timeout_s: float) -> tuple[int, str]:
        """Errors: OSError if the guest does not reply."""
        script = f"sh -c {shlex.quote(command)} </dev/null 2>&1; printf '\\0%d' $?; exit\n"
        with socket.create_connection((self.address, SHELL_PORT), 5.0) as shell:
            shell.settimeout(timeout_s)
            shell.sendall(script.encode())
            with shell.makefile(encoding="utf-8", errors="replace") as reply:
                output, has_ended, status = reply.read().rpartition("\0")
        if not has_ended:
            raise ConnectionError(f"{self.name}: the shell has ended during {command!r}")
        return int(status), output

    def log(self) -> str:
        """Its journal, or its console if it does not reply."""
        with contextlib.suppress(OSError):
            return self._execute("journalctl --no-pager --unit='muster*'", TIMEOUT_S)[1]
        return (self._work / "console").read_text(errors="replace")

    def path(self, path: str) -> Path:
        raise NotImplementedError(f"only the kernel of {self.name} can open its {path}")

    def read(self, path: str) -> str:
        return self.run(f"cat {path}")

    def has(self, path: str) -> bool:
        return self.succeeds(f"ls -d {path}")

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        decode = f"echo {base64.b64encode(text.encode()).decode()} | base64 -d"
        self.run(f"{decode} | install -D -m {mode:o} /dev/stdin {path} && sync")
