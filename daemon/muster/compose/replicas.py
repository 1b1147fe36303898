"""Checks the `replicas` of a project against its dependencies, which a declaration lacks."""

from __future__ import annotations

import re

from muster.compose.report import Report
from muster.compose.services import Service
from muster_protocol.programs.rules.replicas import lacks_replicas


def counts_of(services: list[Service], default: object) -> dict[str, int]:
    """The count of each service. `default`: the `replicas` of the top-level `x-muster`. A value
    that is no number counts as 1 here, and is refused later."""
    given = {x.name: str((x.table | x.options).get("replicas") or default) for x in services}
    return {name: int(n) if re.fullmatch("[0-9]{1,3}", n) else 1 for name, n in given.items()}


def check_replicas(
    services: list[Service], counts: dict[str, int], report: Report, *, has_default: bool
) -> None:
    """Call this when the tables of the services are complete."""
    lasting = [each for each in services if not {"once", "cron"} & each.table.keys()]
    if max((counts[each.name] for each in lasting), default=1) == 1:
        for service in services:  # an earlier release knows no such key
            if not has_default and str(service.table.get("replicas")) == "1":
                service.table.pop("replicas", None)
        return
    for service in lasting:
        count = counts[service.name]
        for other in _needed(service, services):
            if other in lasting and counts[other.name] < count:
                reason = lacks_replicas(other.name, dependent=service.name)
                report.refuse(f"{service.name}: depends_on", reason)
        if "replicas" in service.table or has_default:
            continue
        behind = [x for x in lasting if x.name in service.needs and counts[x.name] > count]
        if service.serves and behind:
            name = behind[0].name
            reason = f"it would run once, and reach only one {name}: write {counts[name]}, or 1"
            report.refuse(f"{service.name}: deploy.replicas", reason)
        report.note("it has no `replicas`, so it runs once, in instance 0", service.name)


def _needed(service: Service, services: list[Service]) -> list[Service]:
    """The services on which one depends, also through others."""
    needed = [service]
    for each in needed:  # which grows meanwhile
        needed += [other for other in services if other.name in each.needs and other not in needed]
    return needed[1:]
