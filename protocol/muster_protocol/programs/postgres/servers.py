"""Derives the state of a database from the reports of its servers."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from muster_protocol.programs.postgres.generations import Database, Report, Standby

ANY_LAG_BYTES: Final = 2**50
"""A synchronous standby has each confirmed commit, however many unconfirmed bytes it lacks."""

TURN_SYNCHRONOUS: Final = (
    "muster postgres ctl {} -- edit-config --force --set synchronous_mode=true "
    f"--set maximum_lag_on_failover={ANY_LAG_BYTES}"
)
NEEDS_SYNCHRONOUS: Final = f"could lose commits in a handover: first run {TURN_SYNCHRONOUS}"
"""Otherwise, Patroni may promote a standby while the primary is still sending its last WAL."""


def primary_of(reports: Mapping[str, Report]) -> str:
    """The primary's host, or "". A host without its daemon cannot report its demotion."""
    newest = max((each.timeline for each in reports.values() if each.is_serving), default=0)
    hosts = (x for x, each in reports.items() if (each.role, each.timeline) == ("primary", newest))
    return next(hosts, "")


def standbys_of(reports: Mapping[str, Report]) -> dict[str, Standby]:
    """The hosts that stream from the primary, as both ends say."""
    primary = primary_of(reports)
    streaming = reports[primary].standbys if primary else {}
    standbys = [host for host, each in reports.items() if each.role == "standby"]
    return {host: state for host, state in streaming.items() if host in standbys}


def accepts_commits(reports: Mapping[str, Report]) -> bool:
    """Whether there is a primary whose commits do not wait for a standby to appear."""
    primary = primary_of(reports)
    has_standby = "synchronous" in standbys_of(reports).values()
    return bool(primary) and (has_standby or reports[primary].commits_alone)


def is_asynchronous(primary: Report) -> bool:
    """Whether it will choose no synchronous standby, although one streams."""
    return primary.commits_alone and "streaming" in primary.standbys.values()


def passwords_to_set(database: Database) -> dict[str, str]:
    """The hashes that the primary has to set now, by user. Without a current standby, a failover
    would bring back the old password. `database` has only current reports."""
    has_standby = any(each != "behind" for each in standbys_of(database.reports).values())
    if not (has_standby and accepts_commits(database.reports)):
        return {}
    return {user: each for user, each in database.new_passwords.items() if each}


def closed_ports(reports: Mapping[str, Report]) -> dict[str, str]:
    """For each server that cannot reach a running one, a sentence that says so. A primary that
    hands over closes its ports on purpose."""
    return {
        host: f"{host} cannot reach TCP port {port} of {other}"
        for host, report in sorted(reports.items())
        for other, port in report.closed_ports.items()
        if other in reports and reports[other].is_serving and not reports[other].is_switching
    }


def why_needed(
    name: str, reports: Mapping[str, Report], host: str, leaving: Collection[str] = ()
) -> str:
    """Why commits would stop without this host's server; "" if they would not. `leaving`: the hosts
    whose servers are about to stop."""
    primary = primary_of(reports)
    standbys = standbys_of(reports)
    if not primary and host in reports and reports[host].role == "standby":
        return f"the database {name} has no primary, and {host} may be the next one"
    if host != primary and host not in standbys:
        return ""
    current = [primary, *(each for each, state in standbys.items() if state != "behind")]
    remaining = [each for each in current if each != host and each not in leaving]
    if len(remaining) < 2:
        left = f"only {remaining[0]}" if remaining else "none"
        purpose = "for a failover" if reports[primary].commits_alone else "for commits"
        return f"the database {name} needs two current servers {purpose}, and would have {left}"
    if reports[primary].is_paused:
        return f"the database {name} would not fail over, because Patroni is paused"
    if host == primary and is_asynchronous(reports[primary]):
        return f"the database {name} {NEEDS_SYNCHRONOUS.format(name)}"
    if host == primary and "synchronous" not in standbys.values():
        return f"the database {name} has no synchronous standby yet that could take over"
    return ""
