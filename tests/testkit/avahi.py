"""Run avahi, the usual program for multicast DNS, on a host of a test network."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from hostkit.network import Lan
from muster.node.commands.local_cluster import die_with_parent, wait_for
from testkit.daemons import IN_TIME_S

PROGRAMS: Final = ("avahi-daemon", "avahi-browse", "avahi-publish", "dbus-daemon")

SETTINGS: Final = """
[server]
host-name=printserver
allow-interfaces=eth0
use-ipv6=no
"""


def missing() -> str:
    """The programs that are not installed."""
    return ", ".join(program for program in PROGRAMS if shutil.which(program) is None)


class Avahi:
    """A running avahi-daemon, with a message bus of its own, on the host `number`."""

    def __init__(self, network: Lan, number: int, directory: Path) -> None:
        bus = directory / "bus"
        self._prefix = network.prefix(number)
        self._environ = {**os.environ, "DBUS_SYSTEM_BUS_ADDRESS": f"unix:path={bus}"}
        self._settings = directory / "avahi.conf"
        self._settings.write_text(SETTINGS)
        self._log = (directory / "avahi.log").open("wb")
        self._processes: list[subprocess.Popen[bytes]] = []
        self._start("dbus-daemon", "--session", "--nofork", f"--address=unix:path={bus}")
        wait_for(bus.exists, IN_TIME_S, "no message bus")
        # It always uses /run/avahi-daemon, which the machine's own may use, too.
        own_run = 'mount -t tmpfs tmpfs /run && exec avahi-daemon "$@"'
        self._start("sh", "-c", own_run, "sh", "-f", str(self._settings),
                    "--no-drop-root", "--no-chroot", "--no-rlimits")  # fmt: skip

    def publish(self, name: str, port: int, **txt: str) -> None:
        """Publish a node of muster, as an administrator would."""
        texts = [f"{key}={value}" for key, value in txt.items()]
        self._start("avahi-publish", "-s", name, "_muster._tcp", str(port), *texts)

    def services(self) -> list[list[str]]:
        """The nodes that avahi sees, as fields: interface, protocol, name, type, domain, host,
        address, port, texts."""
        command = ["avahi-browse", "--resolve", "--parsable", "--terminate", "--no-db-lookup",
                   "_muster._tcp"]  # fmt: skip
        shown = subprocess.run(
            [*self._prefix, *command],
            env=self._environ,
            capture_output=True,
            text=True,
            check=False,
        )
        lines = [line.split(";", 9) for line in shown.stdout.splitlines()]
        return [fields[1:] for fields in lines if fields[0] == "="]

    def _start(self, *command: str) -> None:
        log = self._log
        self._processes.append(
            subprocess.Popen(
                [*self._prefix, *command],
                env=self._environ,
                stdout=log,
                stderr=log,
                preexec_fn=die_with_parent,
            )
        )

    def close(self) -> None:
        for process in reversed(self._processes):
            process.terminate()
            process.wait()
        self._log.close()


@contextlib.contextmanager
def avahi_on(network: Lan, number: int, directory: Path) -> Iterator[Avahi]:
    """Avahi on this host, until the end."""
    avahi = Avahi(network, number, directory)
    try:
        yield avahi
    finally:
        avahi.close()
