"""The vital signs of a host, which are its health metrics: their names, units and formatting.

A reading is a mapping of names to numbers. What a host does not show is left out. A vital sign that
a host has several times carries its instance after a colon: `disk:/var`. Rates, fractions of time,
means and the number of killed processes are those since the previous reading.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal

import msgspec

from muster_protocol.units import format_duration, format_number, format_size

Unit = Literal["share", "bytes", "seconds", "per second", "count"]
"""`share`: a fraction from 0 to 1, shown as percent."""

Reading = Mapping[str, float]


class VitalSign(msgspec.Struct, frozen=True):
    """`label`: what it measures, for operators."""

    label: str
    unit: Unit


VITAL_SIGNS: Final[Mapping[str, VitalSign]] = {
    "cpu": VitalSign("CPU time in use", "share"),
    "steal": VitalSign("CPU time taken by other virtual machines", "share"),
    "load": VitalSign("processes that want a core, for each core", "count"),
    "memory": VitalSign("memory in use", "share"),
    "swap": VitalSign("swap space in use", "share"),
    "killed": VitalSign("processes killed for lack of memory", "count"),
    "pressure.cpu": VitalSign("time in which something waited for a core", "share"),
    "pressure.memory": VitalSign("time in which everything waited for memory", "share"),
    "pressure.io": VitalSign("time in which everything waited for a disk", "share"),
    "disk": VitalSign("space in use", "share"),
    "inodes": VitalSign("files that fit, in use", "share"),
    "files": VitalSign("open files of the host, of those that fit", "share"),
    "network.errors": VitalSign("packets lost by network cards", "per second"),
    "network.lost": VitalSign("pings to other members without an answer", "share"),
    "clock": VitalSign("difference of the clock", "seconds"),
    "clock.unsynced": VitalSign("clock that is not synchronised", "count"),
    "units.failed": VitalSign("failed systemd units", "count"),
    "raid.missing": VitalSign("missing disks of RAID arrays", "count"),
    "certificate": VitalSign("time until a certificate expires", "seconds"),
    "daemon.memory": VitalSign("memory of the daemon", "bytes"),
    "daemon.files": VitalSign("open files of the daemon, of those that it may open", "share"),
    "daemon.late": VitalSign("delay of the daemon's event loop", "seconds"),
    "commit": VitalSign("time of a write to the store", "seconds"),
    "sync": VitalSign("time until the disk has a write", "seconds"),
    "agent.busy": VitalSign("time in which the process of an agent is busy", "share"),
    "writes": VitalSign("writes to the store by clients and agents", "per second"),
    "write": VitalSign("time until such a write is answered", "seconds"),
    "calls": VitalSign("calls to agents", "per second"),
    "call": VitalSign("time until a call is answered", "seconds"),
    "signals": VitalSign("signals of users and their agents", "per second"),
    "signal": VitalSign("time until another host has confirmed a signal", "seconds"),
}

REQUEST_SIGNS: Final[Mapping[str, str]] = {"write": "writes", "call": "calls", "signal": "signals"}
"""What clients and agents ask for on a host, wherever it is done: the vital sign of its mean time,
and that of its rate. A host where nobody has ever asked for it has neither."""


def sign_of(name: str) -> VitalSign:
    """The vital sign of a reading's name, with or without an instance."""
    return VITAL_SIGNS[name.partition(":")[0]]


FULL_PERCENT: Final = 80
"""From so much on, operators are warned that something has a limit: there is time to act."""


def nearly_full(usage: Mapping[str, tuple[float, float]]) -> str:
    """The fullest of these, if it deserves a warning: "its state is 83 % full"; "" if none is.
    `usage`: the use and the capacity of each."""
    what = max(usage, key=lambda name: usage[name][0] / usage[name][1])
    percent = int(100 * usage[what][0] / usage[what][1])
    return f"{what} is {percent} % full" if percent >= FULL_PERCENT else ""


def format_value(value: float, unit: Unit) -> str:
    """The value with its unit, in two or three digits."""
    match unit:
        case "share":
            return f"{format_number(value * 100)} %"
        case "seconds":
            return format_duration(value)
        case "bytes":
            return format_size(value)
        case "per second":
            return f"{format_number(value)} per second"
        case "count":
            return format_number(value)


def format_sign(sign: str, value: float) -> str:
    """The value of this vital sign, as in `format_value`."""
    return format_value(value, sign_of(sign).unit)
