"""The order in which the members start, and which of them the next one waits for.

Compose starts services side by side, and a group starts its members one after the other. So a
member that is waited for holds up all later ones, also one that it needs without saying so. Such
members therefore start as late as their dependents allow.

A member that comes before a server fails its group in the end. So services that no server depends
on follow the last server, where they are side members, and fail alone as under Compose.
"""

from __future__ import annotations

import re
from typing import Final

from muster.compose.extension import extend
from muster.compose.report import Report
from muster.compose.services import COMPLETED, HEALTHY, Service
from muster_protocol.programs.records import START_GRACE_S

POLICIES: Final = {
    "always": "alone",
    "unless-stopped": "alone",
    "on-failure": "on-failure",
    "no": "no",
    "": "on-failure",
}
"""The `restart` of a member, by that of its service. A service without one may be a server, which
should survive a crash, or a one-shot task, which must not run in a loop."""

RESTART_NOTES: Final = {
    "": "it is missing, and becomes `on-failure`. Compose would not restart it after a crash",
    "no": "it stays down after a crash. It runs again at each start of the group, as in a failover",
    "on-failure": "after a success, it runs again at each start of the group, as in a failover",
}


def in_start_order(services: list[Service], report: Report, *, has_replicas: bool) -> list[Service]:
    """Also sets `migration`, `restart` and `await-health`. A cycle is refused."""
    awaited = []
    for service in services:
        conditions = [each.needs[service.name] for each in services if service.name in each.needs]
        if _set_kind(service, conditions, report):
            awaited.append(service)
    ordered: list[Service] = []
    jobs = [service for service in services if service.options.get("cron")]
    pending = {service.name: service for service in services if service not in jobs}
    while pending:
        ready = [each for each in pending.values() if pending.keys().isdisjoint(each.needs)]
        if not ready:
            report.refuse(f"{', '.join(pending)}: depends_on", "they wait for a cycle")
            return services
        chosen = min(ready, key=lambda each: _rank(each, pending) if each in awaited else ())
        ordered.append(pending.pop(chosen.name))
    ordered = _with_side_members_last(ordered, awaited, may_have_data=not has_replicas)
    for at, service in enumerate(ordered):
        if service in awaited:
            _note_waiting(service, ordered[at + 1 :], report)
        elif "health" in service.table and service is not ordered[-1]:
            service.table["await-health"] = False
    for job in jobs:  # a release of a member before it has to wait for its run
        needed = (at for at, x in enumerate(ordered) if x.name in job.needs or _names(job, x))
        ordered.insert(max(needed, default=len(ordered)) + 1, job)
    return ordered


def _with_side_members_last(
    ordered: list[Service], awaited: list[Service], *, may_have_data: bool
) -> list[Service]:
    """The group would never start if a member that is waited for needed a later one. So a service
    stays before such a member if that names it, or if it has mounts, as a database does. One
    with the image of a start-first service is a worker instead, which would cause a pause there."""
    end = max((at + 1 for at, each in enumerate(ordered) if each.serves), default=0)
    head = ordered[:end]
    awaited_end = max((at for at, each in enumerate(head) if each in awaited), default=0)
    own = {each.table["image"] for each in ordered if each.options.get("start-first")}
    before = head[:awaited_end] if may_have_data else []
    stores = [each for each in before if each.mounts and each.table["image"] not in own]
    needed = [each for each in head if each in awaited or each in stores]
    for service in needed:  # which grows meanwhile
        others = (each for each in head if each not in needed)
        needed += [each for each in others if each.name in service.needs or _names(service, each)]
    for service in reversed(head):
        may_serve = service.serves or not service.networks  # the host's network needs no ports
        if may_serve or any(service.name in each.needs for each in needed):
            needed.append(service)
    return sorted(head, key=lambda each: each not in needed) + ordered[end:]


def _set_kind(service: Service, conditions: list[str], report: Report) -> bool:
    """`conditions`: those of its dependents. Returns whether the next member waits for it."""
    table = service.table
    if service.options.get("cron"):
        if conditions:
            report.refuse(f"{service.name}: depends_on", "no service can wait for one with `cron`")
        if service.restart not in ("", "no"):
            report.note("`restart` is ignored: it runs at the times of `cron`", service.name)
        _drop_health(service, report)
        return False
    if COMPLETED in conditions or service.options.get("once") or service.options.get("migration"):
        if HEALTHY in conditions:
            report.refuse(f"{service.name}: depends_on", "others wait for its health and its end")
        table["once"] = True
        if not service.options.get("once"):
            table["migration"] = True
        what = "it runs at each start of the group, which fails if it does"
        report.note(f"`restart` becomes `once`: {what}", service.name)
        _drop_health(service, report)
        return True
    if "health" in service.options:  # whether the next member waits depends on it
        extend(table, {"health": service.options["health"]})
    table["restart"] = POLICIES[service.restart]
    if service.restart in RESTART_NOTES:
        report.note(f"`restart`: {RESTART_NOTES[service.restart]}", service.name)
    if table.get("health") == "image":
        what = "the image's HEALTHCHECK runs, if it has one. Remove `health` where it does not fit"
        report.note(f"`healthcheck`: {what}", service.name)
    if "health" in table:
        what = f"a failing one restarts the member, after a start period of {START_GRACE_S:.0f} s"
        report.note(f"`healthcheck`: {what} or more. Compose only marks it", service.name)
    elif HEALTHY in conditions:
        what = "`depends_on` cannot wait for a disabled health check: add `health`"
        report.ask(what, service.name)
    return "health" in table and HEALTHY in conditions


def _drop_health(service: Service, report: Report) -> None:
    if service.has_healthcheck:
        report.note("`healthcheck` is ignored: the exit code counts", service.name)
    for key in [key for key in service.table if key.startswith("health")]:
        del service.table[key]


def _rank(service: Service, pending: dict[str, Service]) -> tuple[bool, ...]:
    """Among those that are waited for, one goes last whose settings name one that has not started
    and that does not depend on it. A one-shot service is more likely to need a server than the
    other way round."""
    others = [each for each in pending.values() if service.name not in (each.name, *each.needs)]
    return "once" in service.table, any(_names(service, each) for each in others)


def _names(service: Service, other: Service) -> bool:
    """Whether its variables or its command have a host name of the other service."""
    table = service.table
    settings = " ".join([*table.get("env", {}).values(), *table.get("command", ())])
    return not {other.name, *other.aliases}.isdisjoint(re.findall(r"[\w.-]+", settings))


def _note_waiting(awaited: Service, later: list[Service], report: Report) -> None:
    dependents = {awaited.name}
    for service in later:
        if not dependents.isdisjoint(service.needs):
            dependents.add(service.name)
    unrelated = [service.name for service in later if service.name not in dependents]
    if unrelated:
        what = f"it holds up {', '.join(unrelated)}, without a `depends_on`"
        report.ask(f"{what}. If it needs one of them, move that member up", awaited.name)
