"""Several hosts, and what an operator does with all of them."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from hostkit.host import Host
from hostkit.waiting import TIMEOUT_S, until
from muster_protocol.errors import MusterError

H = TypeVar("H", bound=Host)
T = TypeVar("T")


def each(hosts: Iterable[H], work: Callable[[H], T]) -> list[T]:
    """Do the same on all these hosts at once."""
    with ThreadPoolExecutor(30) as pool:
        return list(pool.map(work, hosts))


class Cluster(list[H]):
    """A list of hosts. Errors: Failed."""

    secret = ""
    join_command = ""
    """`form` sets these."""

    def named(self, name: str) -> H:
        (host,) = (host for host in self if host.name == name)
        return host

    def without(self, *hosts: Host) -> Cluster[H]:
        return Cluster(host for host in self if host not in hosts)

    @property
    def up(self) -> H:
        """The first host that runs."""
        return next(host for host in self if host.is_up)

    def run(self, command: str, **options: Any) -> str:
        """Run a command on one host."""
        return self.up.run(command, **options)

    def json(self, command: str) -> Any:
        return self.up.json(command)

    def run_everywhere(self, command: str, **options: Any) -> list[str]:
        return each(self, lambda host: host.run(command, **options))

    def form(self, options: str = "") -> None:
        """Make a cluster of hosts with the Debian package, as the manual says. `options`: those of
        `muster init`, such as `--worker`."""
        result = json.loads(self[0].run(f"muster init {options} --json"))
        self.secret, self.join_command = result["secret"], result["join"]
        for host in self[1:]:
            self.join(host)
        if len(self) >= 3:  # until then, the cluster cannot lose its first host
            until(lambda: self.json("muster status")["voters_total"] >= 3, "too few hosts vote")
        self.run_everywhere("sync -f /srv")

    def join(self, host: Host) -> str:
        return host.run(f"echo {self.secret} | {self.join_command}")

    def leader(self) -> H:
        """Wait until all hosts that run agree on one of them as their leader."""

        def agreed() -> list[H]:
            statuses = {host: status_of(host) for host in self if host.is_up}
            ids = {status and status.leader for status in statuses.values()}
            return [host for host, status in statuses.items() if status and ids == {status.node}]

        return until(agreed, "the hosts agree on no leader")[0]

    def await_healthy(self, within_s: float = TIMEOUT_S) -> None:
        """Wait until each host says HEALTHY, and sees all the others."""

        def is_healthy(host: Host) -> bool:
            status = status_of(host)
            return bool(status) and (status.verdict, status.members_alive) == ("HEALTHY", len(self))

        until(lambda: all(map(is_healthy, self)), f"{self} are not all healthy", within_s)


def status_of(host: Host) -> Any:
    """The status of this host; None if the daemon does not answer."""
    try:
        with host.client(timeout_s=5.0) as client:
            return client.status()
    except MusterError:
        return None
