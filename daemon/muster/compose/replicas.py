"""Checks the `replicas` of a project against its dependencies, which a declaration lacks."""

from __future__ import annotations

from muster.compose import values
from muster.compose.report import Report
from muster.compose.services import Service
from muster_protocol.programs.rules.replicas import lacks_replicas


def check_replicas(services: list[Service], default: object, report: Report) -> None:
    """Call this when the tables of the services are complete. `default`: the `replicas` of the
    top-level `x-muster`."""
    counts = {each.name: _count(each.table.get("replicas", default)) for each in services}
    lasting = [each for each in services if not {"once", "cron"} & each.table.keys()]
    if max((counts[each.name] for each in lasting), default=1) == 1:
        for service in services:  # an earlier release knows no such key
            if default is None and counts[service.name] == 1:
                service.table.pop("replicas", None)
        return
    for service in lasting:
        count = counts[service.name]
        for other in _needed(service, services):
            if other in lasting and counts[other.name] < count:
                reason = lacks_replicas(other.name, dependent=service.name)
                report.refuse(f"{service.name}: depends_on", reason)
        if "replicas" in service.table or default is not None:
            continue
        behind = [x for x in lasting if x.name in service.needs and counts[x.name] > count]
        if service.serves and behind:
            name = behind[0].name
            reason = f"it would run once, and reach only one {name}: write {counts[name]}, or 1"
            report.refuse(f"{service.name}: deploy.replicas", reason)
        report.note("it has no `replicas`, so it runs once, in instance 0", service.name)


def _count(value: object) -> int:
    """The member's own check refuses a value that is no number."""
    return values.integer(str(value)) if str(value).isdecimal() else 1


def _needed(service: Service, services: list[Service]) -> list[Service]:
    """The services on which one depends, also through others."""
    needed = [service]
    for each in needed:  # which grows meanwhile
        needed += [other for other in services if other.name in each.needs and other not in needed]
    return needed[1:]
