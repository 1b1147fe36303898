"""The problems of routes: no ingress, no backend, and certificates that are not renewed."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from muster_protocol.health.problems import Problem
from muster_protocol.programs import ingress
from muster_protocol.programs.conditions import Down, condition_of
from muster_protocol.programs.ingress import NameReport
from muster_protocol.programs.routes import is_wildcard
from muster_protocol.scheduler.downtime import is_being_installed
from muster_protocol.scheduler.overview import Overview, RouteView, program_conditions
from muster_protocol.types import Severity
from muster_protocol.units import rounded_duration

GRACE_S: Final = 15.0
"""A new problem raises no alert for so long. Requests wait through a move, and most certificates
arrive within seconds."""

TOO_OLD: Final = "the running ingress is too old for paths, redirects, networks and proxies"
UPGRADE_INGRESS: Final = "restart muster-worker on its host: muster where ingress"

NAMES_SHOWN: Final = 5

EXPIRY_WARNING_S: Final = 14 * 86_400.0
EXPIRY_WARNING_FRACTION: Final = 1 / 6
"""The shorter of these counts. Caddy renews when a third of the validity is left."""


def route_problems(
    overview: Overview, known: Mapping[str, Problem], *, wall: float
) -> Iterator[Problem]:
    """One problem of each kind for each program. `known`: the problems so far, by key."""
    found: dict[str, Problem] = {}
    affected = collections.defaultdict[str, list[str]](list)
    outage = ingress_outage(overview, wall)
    conditions = program_conditions(overview, wall) if overview.routes else {}
    for view in overview.routes:
        for problem in [outage] if outage else problems_of(view, overview, wall):
            affected[problem.key].append(view.route.prefix)
            if problem.key not in found or problem.severity is Severity.ERROR:
                found[problem.key] = problem
    for key, problem in found.items():
        kind, _, name = key.partition(":")
        condition = conditions.get(name, Down()) if kind == "route" else Down()
        began = wall if condition.is_up else wall - condition.for_s
        since = known[key].since if key in known else began
        was_mild = key in known and known[key].severity is Severity.INFO
        if name in conditions and kind == "route" and was_mild:
            # The time for which the program was stopped does not count.
            since = max(since, min(overview.programs[name].declared_wall, wall))
        if kind == "route" and is_being_installed(overview, name):
            since = wall
        text = problem.text
        if name and len(names := affected[key]) > 1:
            shown = ", ".join(names[:NAMES_SHOWN]) + (", …" if len(names) > NAMES_SHOWN else "")
            text += f"; this affects {len(names)} routes of {name}: {shown}"
        severity = Severity.INFO if 0 <= wall - since < GRACE_S else problem.severity
        yield replace(problem, text=text, since=since, severity=severity)


def ingress_outage(overview: Overview, wall: float) -> Problem | None:
    """The problem of all routes while no ingress runs."""
    name = ingress.FRONT if _has_issuer(overview) else ingress.NAME
    program = overview.programs.get(name)
    states = (each.state for each in overview.instances if each.name == name and each.epoch)
    if program is None or not ingress.is_ingress(program.task):
        reason, fix = "there is no ingress", "muster ingress enable --address A/P, or --everywhere"
    elif not program.is_wanted:
        reason, fix = "the ingress is stopped", "muster start ingress"
    elif not any(state is None or condition_of(program, state).is_up for state in states):
        reason, fix = "the ingress is not running", f"muster explain {name}"
    else:
        return None
    return Problem("ingress", "", Severity.ERROR, f"no route is served: {reason}", fix, wall)


def _has_issuer(overview: Overview) -> bool:
    program = overview.programs.get(ingress.NAME)
    return program is not None and ingress.is_issuer(program.task)


def has_old_ingress(overview: Overview) -> bool:
    """Whether the worker of an earlier release runs the ingress, which may then be as old."""
    old = [each.session for each in overview.leases if each.is_old_worker]
    held = overview.instances if old else ()
    return any(each.name == ingress.NAME and each.allocation.session in old for each in held)


def problems_of(view: RouteView, overview: Overview, wall: float) -> list[Problem]:
    """The problems of one route while the ingress runs, that of its backend first."""
    name = view.route.name
    is_unreported = name not in overview.ingress.names
    if is_unreported and has_old_ingress(overview) and name in names_with_rules(overview.routes):
        text = f"{name} is not served: {TOO_OLD}"
        return [Problem(f"route:{view.program}", "", Severity.ERROR, text, UPGRADE_INGRESS, wall)]
    report = overview.ingress.names.get(view.route.prefix, NameReport())
    found = _of_backend(view, report, wall), _of_certificate(view, overview, wall)
    return [problem for problem in found if problem is not None]


def names_with_rules(views: Iterable[RouteView]) -> set[str]:
    """The host names that an ingress of release 0.5.0 would serve wrongly, or to everybody."""
    return {each.route.name for each in views if each.route.path or each.redirect or each.allowed}


def _of_backend(view: RouteView, report: NameReport, wall: float) -> Problem | None:
    name = view.program
    target = f"{name}/{view.route.member}".removesuffix("/")
    severity = Severity.ERROR
    if view.is_contested:
        reason, fix = "two programs claim it", "remove one of the routes: muster routes"
    elif view.redirect:
        return None
    elif view.is_stopped:
        reason, fix = f"{name} is stopped", f"muster start {name}"
        severity = Severity.INFO
    elif not view.nodes:
        reason, fix = f"{target} is not up", f"muster explain {name}"
    elif report.unreachable:
        reason = report.unreachable
        fix = (
            f"check that {target} serves HTTP on port {view.route.port}, and not only on loopback;"
            " muster doctor on its host checks the firewall and the links between hosts"
        )
    else:
        return None
    lack = "a failing backend" if len(view.nodes) > 1 else "no backend"
    text = f"{view.route.prefix} has {lack}: {reason}"
    return Problem(f"route:{name}", "", severity, text, fix, wall)


def _of_certificate(view: RouteView, overview: Overview, wall: float) -> Problem | None:
    name = view.route.name
    report = overview.ingress.names.get(name, NameReport())
    left_s = report.expires - wall
    warning_s = min(EXPIRY_WARNING_S, EXPIRY_WARNING_FRACTION * (report.expires - report.issued))
    fix = "check that the name points to the ingress; muster logs ingress"
    if _has_issuer(overview):
        fix = "check that the name points to the ingress, with port 80 open; muster ingress retry"
    if is_wildcard(name) and name not in overview.ingress.names:
        text = f"{name} is not served yet"
        fix = "if this lasts, the ingress is of an earlier release: muster restart ingress"
    elif is_wildcard(name) and not report.expires:
        text = f"{name} has no certificate: a wildcard needs muster ingress enable --certificate"
        fix = "repeat that command with --replace, and with the files of a certificate for it"
    elif not report.expires:
        text = f"{name} has no certificate yet"
    elif left_s <= 0:
        text = f"the certificate of {name} has expired"
    elif report.error or left_s < warning_s:
        text = f"the certificate of {name} is not renewed, and ends in {rounded_duration(left_s)}"
    else:
        return None
    if report.error:
        text += f": {report.error}"
    elif report.expires:
        fix = "give a new file to muster ingress enable --certificate, or see: muster logs ingress"
    severity = Severity.WARNING if left_s > 0 else Severity.ERROR
    return Problem(f"certificate:{view.program}", "", severity, text, fix, wall)
