"""What an administrator does and asks on a host with the Debian package."""

from __future__ import annotations

import json
import re
from typing import Final

from hostkit.booted import SECRET, BootedHost
from hostkit.cluster import Cluster
from hostkit.waiting import until

ADDRESS: Final = "10.77.0.200"
"""The floating address of these tests."""

STATE: Final = "/var/lib/muster"
EXPOSURE_MAX: Final = 1.5


def found_by_hand(cluster: Cluster[BootedHost]) -> None:
    """Start the daemons without `muster init`, as configuration management does. All hosts vote."""
    cluster.run(f"muster keys generate {SECRET}")
    addresses = [host.address for host in cluster]
    for host in cluster:
        host.write(SECRET, cluster[0].read(SECRET), 0o600)
        host.configure("node", bind=host.address)
        host.configure("cluster", label="test", bootstrap_expect=len(cluster), join=addresses)
        host.configure("control", group="muster")
    cluster.run_everywhere("systemctl enable --now musterd")
    for host in cluster:
        await_quorum(host, voters=len(cluster))


def await_quorum(host: BootedHost, *, voters: int) -> None:
    """A cluster of two is never healthy, because it wants a third voter."""
    line = re.compile(rf"(HEALTHY|DEGRADED): leader \w+, {voters}/{voters} voters, ")
    until(lambda: line.match(status_line(host)), f"{host} has no quorum")


def await_healthy(host: BootedHost, *, voters: int) -> None:
    """Wait until muster and systemd both say so. It works with every release."""

    def is_healthy() -> bool:
        status = host.json("muster status")
        found = [status.get(key) for key in ("verdict", "voters_reachable", "voters_total")]
        return found == ["HEALTHY", voters, voters]

    until(is_healthy, f"{host} is not healthy with {voters} voters")
    noun = "(components|agents)"  # the second is that of version 0.3.0
    line = re.compile(rf"HEALTHY: leader \w+, {voters}/{voters} voters, \d+ {noun}")
    until(lambda: line.fullmatch(status_line(host)), f"systemd shows another status on {host}")


def await_keepers(host: BootedHost) -> None:
    until(
        lambda: host.json("muster status").get("lease") == "keepers",
        f"the keepers do not grant the lease of {host}",
    )


def await_output(host: BootedHost, command: str, text: str) -> None:
    until(lambda: text in host.run(command, code=None), f"{command!r} does not print {text!r}")


def status_line(host: BootedHost) -> str:
    return host.shown("musterd", "StatusText")


def is_active(host: BootedHost, unit: str) -> bool:
    return host.shown(unit, "ActiveState") == "active"


def is_guarded(host: BootedHost, unit: str) -> bool:
    """Whether only the cluster can start this unit."""
    return "zz-muster.conf" in host.shown(unit, "DropInPaths")


def journal(host: BootedHost, unit: str) -> str:
    """What the unit has logged since the boot."""
    return host.run(f"journalctl --sync && journalctl --boot --output=cat --unit='{unit}'")


def output_of(host: BootedHost, program: str) -> list[str]:
    """The program's own lines in `muster logs`."""
    rows = map(json.loads, host.run(f"muster logs {program} --tail 10000 --json").splitlines())
    return [row["text"] for row in rows if not row["is_note"]]


def installed(host: BootedHost) -> str:
    return host.run("dpkg-query --show --showformat='${Version}' muster")


def purged(host: BootedHost) -> str:
    """The directory to which a purge has moved the state and the secret."""
    return host.run(f"ls -d {STATE}.purged-*").strip()


def exposure(host: BootedHost, unit: str) -> float:
    """How systemd rates the unit's sandbox, from 0 for the best to 10."""
    last_line = host.run(f"systemd-analyze security {unit}").strip().splitlines()[-1]
    return float(re.findall(r"\d+\.\d+", last_line)[0])


def processes_of(host: BootedHost, unit: str) -> set[str]:
    return _pids(host, f"grep -ls /{unit}.service /proc/[0-9]*/cgroup")


def processes_with(host: BootedHost, argument: str) -> set[str]:
    """The brackets keep grep from finding itself."""
    return _pids(host, f"grep -lsxz -e '{argument[:-1]}[{argument[-1]}]' /proc/[0-9]*/cmdline")


def _pids(host: BootedHost, search: str) -> set[str]:
    return {path.split("/")[2] for path in host.run(search, code=None).split()}
