"""Reads the stored reports of the ingress."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from muster_protocol.programs.ingress import FRONT, REPORT, REPORTS, IngressReport
from muster_protocol.scheduler.overview import InstanceView
from muster_protocol.scheduler.secret_files import Read
from muster_protocol.store.commands import Done, Get


def ingress_report(read: Read, instances: Iterable[InstanceView]) -> IngressReport:
    """The report on the certificates, with the backends that any running front cannot reach."""
    report = _stored(read, REPORT)
    names = dict(report.names)
    for node in (each.slot for each in instances if each.name == FRONT and each.epoch):
        for name, found in _stored(read, f"{REPORT}/{node}").names.items():
            names[name] = replace(names.get(name, found), unreachable=found.unreachable)
    return replace(report, names=names)


def _stored(read: Read, key: str) -> IngressReport:
    stored = read(Get(key))
    if isinstance(stored, Done) and stored.entry is not None:
        return REPORTS.decode(stored.entry.value)
    return IngressReport()
