"""Gives members the keys of `features.MEMBER_RULES`. Release 0.6.0 has ignored what they stand for,
so a cluster that lacks them takes the project with a warning."""

from __future__ import annotations

from typing import Any

from muster.compose.report import Report
from muster.compose.services import Service


def set_rules(services: list[Service], report: Report, *, is_old: bool) -> None:
    """`services`: in their start order. `is_old`: the cluster or a worker lacks the feature."""
    for service in services:
        rules: dict[str, tuple[Any, str]] = {
            "internal": (
                service.networks and service.networks == service.internal_networks,
                "`networks`: it reaches the outside, despite `internal`",
            ),
            "permissions": (
                service.permissions,
                f"each user in the container may read {', '.join(service.permissions)}",
            ),
            "restart-with": (
                _followed(service, services, report),
                "`depends_on`: its `restart` is ignored",
            ),
        }
        for key, (value, warning) in rules.items():
            if value and is_old:
                how = "finish the cluster's upgrade, restart its workers, and apply again"
                report.ask(f"{warning}: {how}", service.name)
            elif value:
                service.table[key] = value


def _followed(service: Service, services: list[Service], report: Report) -> list[str]:
    """A change of a one-shot service restarts the later members anyway. A start-first member keeps
    its address, and a restart of its dependents would interrupt the traffic."""
    followed = []
    is_job = service.table.get("once") or service.options.get("cron")
    for other in services:
        if other.name not in service.restarts_with or other.table.get("once"):
            continue
        if is_job or other.options.get("start-first"):
            what = f"`restart` is ignored: a release of {other.name} does not start it again"
            report.ask(f"`depends_on`: {what}", service.name)
        else:
            followed.append(other.name)
    return followed
