"""Two hosts, and a service with a watchdog that writes to its volume all the time."""

from __future__ import annotations

from typing import Final

from hostkit.booted import BootedHost
from hostkit.cluster import Cluster
from hostkit.waiting import until
from muster_protocol.programs.records import LIVE
from systemd.admin import found_by_hand, is_active

DIRECTORY: Final = "/srv/beat"
RUN: Final = f"muster run --name beat --unit beat.service --data {DIRECTORY}"
READ: Final = f"cat {DIRECTORY}/beats"

UNIT: Final = """\
[Service]
Type=notify
ExecStart=/usr/bin/python3 /usr/local/bin/beat
WatchdogSec=2
Restart=always
TimeoutStopSec=20
[Install]
WantedBy=multi-user.target
"""

PROGRAM: Final = f"""\
import os, socket, time

systemd = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
systemd.connect(os.environ["NOTIFY_SOCKET"].replace("@", "\\0", 1))
beats = open("{DIRECTORY}/beats", "a")
systemd.send(b"READY=1")
while True:
    systemd.send(b"WATCHDOG=1")
    print(time.time(), file=beats, flush=True)
    time.sleep(0.1)
"""


def prepare(pair: Cluster[BootedHost]) -> None:
    """Everything but `RUN`."""
    for host in pair:
        host.write("/usr/local/bin/beat", PROGRAM)
        host.write("/etc/systemd/system/beat.service", UNIT)
        host.configure("worker", units=["beat.service"], users=["nobody"], data=[DIRECTORY])
    found_by_hand(pair)
    pair.run_everywhere("systemctl enable --now muster-worker")


def roles(pair: Cluster[BootedHost]) -> tuple[BootedHost, BootedHost]:
    """The host that runs the service, and the other one, as soon as that has a complete replica."""

    def found() -> tuple[BootedHost, BootedHost] | None:
        for holder, other in (pair, reversed(pair)):
            is_alone = is_active(holder, "beat") and not is_active(other, "beat")
            if is_alone and 0 < version_on(other, asked=holder)[1] < LIVE:
                return holder, other
        return None

    return until(found, "the service has no replica")


def await_snapshot(pair: Cluster[BootedHost]) -> None:
    """Wait until the replica gets a newer snapshot."""

    def version() -> tuple[int, int]:
        holder, other = roles(pair)
        return version_on(other, asked=holder)

    before = version()
    until(lambda: version() > before, "no new snapshot arrives")


def version_on(host: BootedHost, *, asked: BootedHost) -> tuple[int, int]:
    """The term and the number of the snapshot that a host has."""
    for program in asked.json("muster data").get("programs", ()):
        for replica in program["hosts"]:
            if replica["node"] == host.name:
                return tuple(replica.get("mark", (0, 0)))
    return 0, 0
