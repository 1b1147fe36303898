"""Create the hosts of a site, on which tests run the commands of runbooks.

Each host has a name (web1, web2, ...), an address (192.0.2.1, ...), a network namespace and its own
files: /etc is an overlay, and /var/lib, /var/log, /var/backups and /run are directories of the
test. Commands run on it as root, with `muster` and `musterd` of this source tree. A namespace lacks
some programs, which `stand_ins` replaces:

    systemctl    start, stop, restart, reload, enable, is-active of musterd, as the unit does it:
                 user muster, state and runtime directory, the secret as a credential, readiness
    scp          between the hosts
    journalctl   the log of musterd
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from hostkit.network import Lan, lan

NETWORK = "192.0.2"
SHARED = ("lib", "log", "backups", "run")
MOUNTS = {"lib": "/var/lib", "log": "/var/log", "backups": "/var/backups", "run": "/run"}
COMMAND_S = 100.0
"""The time limit for one command: the longest time that a runbook may let its reader wait."""

STAND_INS = Path(__file__).with_name("stand_ins")


class Host:
    """One host of the site."""

    def __init__(self, site: Site, name: str, number: int) -> None:
        self.name = name
        self.address = f"{NETWORK}.{number}"
        self.directory = site.directory / name
        self._prefix = site.lan.prefix(number)
        self._site = site
        for part in (*SHARED, "etc", "etc.work"):
            (self.directory / part).mkdir(parents=True, exist_ok=True)
        self.run_quietly("useradd --system --home-dir /var/lib/muster muster 2>/dev/null")
        self.run_quietly("install -d -m 750 -g muster /etc/muster")
        self.run_quietly("install -d /run/systemd/system")  # sd_booted(3)
        hosts = "".join(f"{h.address} {h.name}\n" for h in (*site.hosts.values(), self))
        (self.directory / "etc" / "hosts").write_text(f"127.0.0.1 localhost\n{hosts}")

    def run(self, command: str, stdin: bytes = b"") -> tuple[int, str]:
        """Run a command line with sh, as root. Returns its exit code, and stdout and stderr in one
        text."""
        binds = "\n".join(
            f"mount --bind {self.directory / part} {where}" for part, where in MOUNTS.items()
        )
        etc = self.directory / "etc"
        script = f"""
            hostname {self.name}
            mount -t overlay overlay -o lowerdir=/etc,upperdir={etc},workdir={etc}.work /etc
            mkdir -p /var/backups
            {binds}
            cd /var/backups
            exec sh -c "$0"
        """
        done = subprocess.run(
            [*self._prefix, "unshare", "--mount", "--uts", "sh", "-ec", script, command],
            input=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=COMMAND_S,
            check=False,
            env=self._environment(),
        )
        return done.returncode, done.stdout.decode(errors="replace")

    def run_quietly(self, command: str) -> None:
        code, output = self.run(command)
        assert code == 0, output

    def _environment(self) -> dict[str, str]:
        path = f"{STAND_INS}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {
            "PATH": path,
            "HOME": "/var/backups",
            "LANG": "C.UTF-8",
            "PYTHONPATH": os.environ.get("PYTHONPATH", ""),
            "SITE": str(self._site.directory),
            "TEST_RUN": str(os.getpid()),
        }

    @property
    def pid(self) -> int | None:
        """The process id of the host's daemon; None if it does not run."""
        path = self.directory / "run" / "musterd.pid"
        pid = int(path.read_text()) if path.exists() else 0
        return pid if pid and Path(f"/proc/{pid}").exists() else None

    def kill_daemon(self) -> None:
        """The runbooks need no more of a dead host. `testkit.hosts` has real power cuts."""
        if (pid := self.pid) is not None:
            os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, 0)

    def lose_disk(self) -> None:
        """Kill the host's daemon, and remove everything that it has stored."""
        self.kill_daemon()
        self.run_quietly("rm -rf /var/lib/muster")


class Site:
    """The hosts by name."""

    def __init__(self, directory: Path, site_lan: Lan, names: list[str]) -> None:
        self.directory = directory
        self.lan = site_lan
        self.hosts: dict[str, Host] = {}
        for number, name in enumerate(names, start=1):
            self.hosts[name] = Host(self, name, number)
        addresses = "".join(f"{host.address} {host.name}\n" for host in self.hosts.values())
        for host in self.hosts.values():
            hosts_file = host.directory / "etc" / "hosts"
            hosts_file.write_text(f"127.0.0.1 localhost\n{addresses}")

    def secret(self) -> bytes:
        """The cluster's secret, as the first host has it."""
        return (next(iter(self.hosts.values())).directory / "etc/muster/secret").read_bytes()

    def close(self) -> None:
        for host in self.hosts.values():
            host.kill_daemon()


@contextlib.contextmanager
def site(directory: Path, name: str, hosts: list[str]) -> Iterator[Site]:
    """A site that is removed at the end, with all daemons that were started on it."""
    with lan(name, len(hosts), network=NETWORK) as site_lan:
        made = Site(directory, site_lan, hosts)
        try:
            yield made
        finally:
            made.close()
