"""Which host gets a volume that comes from an archive."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Protocol, TypeVar

from muster_protocol.errors import LocalError
from muster_protocol.health.signs import format_value
from muster_protocol.programs.records import Program


class Host(Protocol):
    @property
    def node(self) -> str: ...
    @property
    def why_not(self) -> str: ...
    @property
    def free_bytes(self) -> int: ...
    @property
    def labels(self) -> Mapping[str, str]: ...


H = TypeVar("H", bound=Host)


def choose_host(
    name: str,
    program: Program,
    hosts: Sequence[H],
    *,
    size_bytes: int = 0,
    first: Sequence[str] = (),
    last: Collection[str] = (),
) -> H:
    """A host that can run the program, and has the space. Those in `first` come first, in that
    order, then those that the program prefers, then the others as they are listed. Those in `last`
    get it only if no other can. Errors: LocalError with the reason of each host."""
    reasons = {host.node: _why_not(program, host, size_bytes) for host in hosts}
    able = [host for host in hosts if not reasons[host.node]]
    if not able:
        why = "; ".join(f"{node}: {reason}" for node, reason in reasons.items())
        raise LocalError(f"no host can take {name}: {why or 'that host does not answer'}")
    order = [*first, *program.prefer, *(host.node for host in able)]
    return min(able, key=lambda host: (host.node in last, order.index(host.node)))


def _why_not(program: Program, host: Host, size_bytes: int) -> str:
    if program.on and host.node not in program.on:
        return f"it may run on {', '.join(program.on)} only"
    if host.why_not:
        return host.why_not
    for label, wanted in program.labels.items():
        if host.labels.get(label) != wanted:
            return f"the host lacks the label {label}={wanted}"
    if host.free_bytes < size_bytes:
        needs = format_value(size_bytes, "bytes")
        has = format_value(max(0, host.free_bytes), "bytes")
        return f"the volume needs {needs}, and {has} are free"
    return ""
