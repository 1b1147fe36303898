"""The cluster at a glance, made from the replies of control methods. The page and
`muster top` show the same."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from muster_protocol.control.health import HealthResult, HistoryResult, HostHealth
from muster_protocol.control.methods import EventItem, StatusResult
from muster_protocol.control.programs import DataResult, InstanceRow, ProgramsResult
from muster_protocol.control.sites import SitesResult
from muster_protocol.control.topology import TopologyResult
from muster_protocol.health.sign_rules import rules_of
from muster_protocol.health.signs import format_value
from muster_protocol.units import format_duration, format_number

STALE_S: Final = 60.0
"""Vital signs of this age are shown as old. Hosts report them several times a minute."""

BUSY: Final = 0.9
"""A gauge without an alert, such as that of the CPU, is not green from here on."""


class LiveView(msgspec.Struct, frozen=True, kw_only=True):
    """What one node knows of the cluster at the time `wall`: the results of its control methods.
    None: the node did not answer."""

    schema: str = "muster.top/1"
    wall: float
    status: StatusResult
    health: HealthResult | None = None
    history: HistoryResult | None = None
    programs: ProgramsResult | None = None
    topology: TopologyResult | None = None
    events: Sequence[EventItem] = ()
    data: DataResult | None = None
    sites: SitesResult | None = None


class Gauge(msgspec.Struct, frozen=True):
    """How much of something is in use, from 0 to 1. `limits`: where a warning and an error begin;
    empty if none does."""

    name: str
    sign: str
    value: float
    limits: list[float]

    @property
    def limit(self) -> float | None:
        """Where a warning begins."""
        return next(iter(self.limits), None)

    @property
    def tone(self) -> str:
        """Good, warn or bad."""
        limits = self.limits or [BUSY]
        limits_reached = sum(self.value >= limit for limit in limits)
        return ("good", "warn", "bad")[limits_reached]


def tone_of(status: StatusResult) -> str:
    """The colour of the verdict: good, warn or bad."""
    if status.failing:
        return "bad"
    return {"HEALTHY": "good", "NOT QUORATE": "bad"}.get(status.word, "warn")


def hosts_of(view: LiveView) -> list[HostHealth]:
    """All members, sorted by name. If the vital signs are not known, the topology names them."""
    if view.health is not None:
        return view.health.hosts
    rows = view.topology.members if view.topology is not None else ()
    return [HostHealth(name=row.name, address="", state=row.state, role="") for row in rows]


def is_stale(host: HostHealth) -> bool:
    """Whether the host's vital signs are out of date."""
    return host.state != "alive" or host.age_s is None or host.age_s >= STALE_S


def state_of(host: HostHealth, view: LiveView) -> str:
    """The state of a member, or `drained` if it works and gets no programs."""
    rows = view.programs.hosts if view.programs is not None else ()
    is_drained = any(row.name == host.name and row.is_drained for row in rows)
    return "drained" if is_drained and host.state == "alive" else host.state


def gauges(host: HostHealth) -> list[Gauge]:
    """CPU, memory and the fullest disk, as far as they are known."""
    signs = host.signs
    disks = [name for name in signs if name.startswith("disk:")]
    disk = max(disks, key=lambda name: signs[name], default="disk")
    names = {"cpu": "CPU", "memory": "memory", disk: f"disk {disk.partition(':')[2]}"}
    return [
        Gauge(name, sign, signs[sign], [rule.begins for rule in rules_of(sign, host.limits)])
        for sign, name in names.items()
        if sign in signs
    ]


def programs_by_host(view: LiveView) -> dict[str, list[str]]:
    """The names of the programs that each host has."""
    by_host: dict[str, list[str]] = {}
    for row in view.programs.programs if view.programs is not None else ():
        for instance in row.copies:
            if instance.node and instance.state in ("starting", "running", "stopping"):
                by_host.setdefault(instance.node, []).append(row.name)
    return by_host


FIGURES: Final = (
    "Calls by others in 10 min", "Errors", "Median", "99 %", "Restarts", "Cores", "Memory",
)  # fmt: skip


def figures(instances: Sequence[InstanceRow]) -> list[str]:
    """How these instances of a program work, as `FIGURES` lists it: their sums, and the times of
    the slowest one."""
    called = [instance for instance in instances if instance.calls]
    cores = [instance.cores for instance in instances if instance.cores is not None]
    memory = [instance.memory_bytes for instance in instances if instance.memory_bytes is not None]
    return [
        str(sum(instance.calls for instance in called)) if called else "-",
        str(sum(instance.errors for instance in called)) if called else "-",
        format_duration(max(instance.median_s for instance in called)) if called else "-",
        format_duration(max(instance.p99_s for instance in called)) if called else "-",
        str(sum(instance.restarts for instance in instances)),
        format_number(sum(cores)) if cores else "-",
        format_value(sum(memory), "bytes") if memory else "-",
    ]
