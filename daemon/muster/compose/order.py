"""The order in which the members start, and which of them the next one waits for.

Compose starts services side by side, and a group starts its members one after the other. So a
member that is waited for holds up all later ones, also one that it needs without saying so. Such
members therefore start as late as their dependents allow.
"""

from __future__ import annotations

import re
from typing import Final

from muster.compose.report import Report
from muster.compose.services import COMPLETED, HEALTHY, Service
from muster_protocol.programs.records import START_GRACE_S

UNCLEAR_END: Final = (
    '"no" does not tell whether it ends, and a wrong guess would keep the group down. If it keeps '
    "running, write `restart: always`. If it ends, let another service depend on it with "
    f"`condition: {COMPLETED}`"
)


def in_start_order(services: list[Service], report: Report) -> list[Service]:
    """Also sets `once`, `restart` and `await-health`. A cycle is refused."""
    awaited = []
    for service in services:
        conditions = [each.needs[service.name] for each in services if service.name in each.needs]
        if _set_kind(service, conditions, report, is_alone=len(services) == 1):
            awaited.append(service)
    ordered: list[Service] = []
    pending = {service.name: service for service in services}
    while pending:
        ready = [each for each in pending.values() if pending.keys().isdisjoint(each.needs)]
        if not ready:
            report.refuse(f"{', '.join(pending)}: depends_on", "they wait for a cycle")
            return services
        chosen = min(ready, key=lambda each: _rank(each, pending) if each in awaited else ())
        ordered.append(pending.pop(chosen.name))
    for at, service in enumerate(ordered):
        if service in awaited:
            _note_waiting(service, ordered[at + 1 :], report)
        elif "health" in service.table and service is not ordered[-1]:
            service.table["await-health"] = False
    return ordered


def _set_kind(service: Service, conditions: list[str], report: Report, *, is_alone: bool) -> bool:
    """`conditions`: those of its dependents. Returns whether the next member waits for it."""
    table = service.table
    serves = is_alone or service.ports or "health" in table or conditions
    if service.restart == "no" and not serves:
        report.refuse(f"{service.name}: restart", UNCLEAR_END)
    if COMPLETED in conditions:
        if HEALTHY in conditions:
            report.refuse(f"{service.name}: depends_on", "others wait for its health and its end")
        table["once"] = True
        what = "it runs at each start of the group, which fails if it does"
        report.note(f"`restart` becomes `once`: {what}", service.name)
        for key in [key for key in table if key.startswith("health")]:
            report.note("`healthcheck` is ignored: the exit code counts", service.name)
            del table[key]
        return True
    table["restart"] = "alone"
    if service.restart not in ("always", "unless-stopped"):
        what = "it starts again whenever it ends. If it should end, write once = true instead"
        report.ask(f"`restart` is as with `always`: {what}", service.name)
    if "health" in table:
        what = f"a failing one restarts the member, after a start period of {START_GRACE_S:.0f} s"
        report.note(f"`healthcheck`: {what} or more. Compose only marks it", service.name)
    elif HEALTHY in conditions:
        what = "`depends_on` cannot wait for the image's own health check: add `health`"
        report.ask(what, service.name)
    return "health" in table and HEALTHY in conditions


def _rank(service: Service, pending: dict[str, Service]) -> tuple[bool, ...]:
    """Among those that are waited for, one goes last whose settings name one that has not started
    and that does not depend on it. A one-shot service is more likely to need a server than the
    other way round."""
    table = service.table
    settings = " ".join([*table.get("env", {}).values(), *table.get("command", ())])
    words = set(re.findall(r"[\w.-]+", settings))
    others = [each for each in pending.values() if service.name not in (each.name, *each.needs)]
    return "once" in table, any(words.intersection((each.name, *each.aliases)) for each in others)


def _note_waiting(awaited: Service, later: list[Service], report: Report) -> None:
    dependents = {awaited.name}
    for service in later:
        if not dependents.isdisjoint(service.needs):
            dependents.add(service.name)
    unrelated = [service.name for service in later if service.name not in dependents]
    if unrelated:
        what = f"it holds up {', '.join(unrelated)}, without a `depends_on`"
        report.ask(f"{what}. If it needs one of them, move that member up", awaited.name)
