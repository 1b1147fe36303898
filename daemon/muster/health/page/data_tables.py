"""The tables of databases and of queues."""

from __future__ import annotations

from typing import Final

from muster.health.page.collect import PageView
from muster.health.page.markup import Html, join, tag
from muster.health.page.widgets import clock, dim, marked, program_link, records, section
from muster_protocol.control.postgres import ArchiveRow, DatabaseRow, ServerRow
from muster_protocol.health.database_figures import DatabaseFigures
from muster_protocol.units import format_duration, format_size

JOB_STATES: Final = ("waiting", "running", "planned", "failed", "done")


def databases(view: PageView, only: str = "") -> Html:
    """Nothing if the viewer sees none."""
    found = view.databases.databases if view.databases is not None else ()
    rows = [_database(view, row) for row in found if only in ("", row.name)]
    headings = ["Name", "Primary", "Standbys", "Connections", "Size", "Restorable (UTC)"]
    title = "Database" if only else "Databases"
    return section(title, records(headings, rows, "databases")) if rows else join()


def _database(view: PageView, row: DatabaseRow) -> list[str]:
    measured = view.sites.databases if view.sites is not None else ()
    figures = next(
        (x.figures for x in measured if (x.name, x.node) == (row.name, row.primary)), None
    )
    primary = marked("good", row.primary)
    if not row.primary:
        primary = marked("warn", "stopped") if row.is_stopped else marked("bad", "none")
    elif not row.is_writable:
        primary = marked("bad", f"{row.primary} accepts no commits")
    if figures is not None and figures.promoted_wall:
        primary = join(primary, dim(f"since {clock(figures.promoted_wall, view.wall)} UTC"))
    standbys = [_standby(each, figures) for each in row.servers if each.node != row.primary]
    return [
        program_link(row.name),
        primary,
        join(*standbys),
        f"{figures.connections} of {figures.connections_max}" if figures else "",
        format_size(figures.size_bytes) if figures and figures.size_bytes else "",
        _restorable(row.archive, view.wall),
    ]


def _standby(server: ServerRow, figures: DatabaseFigures | None) -> Html:
    state = server.replication or ("does not stream" if server.role == "standby" else server.role)
    tone = "good" if state in ("synchronous", "streaming") else "warn"
    behind = ""
    if lag := figures and figures.lags.get(server.node):
        sizes = f"{format_size(lag.bytes)}, {format_duration(lag.seconds)}"
        behind = f", lag {sizes}" if lag.bytes else ", no lag"
    return tag("div", marked(tone, f"{server.node}: {state}"), behind)


def _restorable(archive: ArchiveRow | None, now: float) -> str:
    if archive is None:
        return "no archive"
    if not archive.restorable:
        return marked("warn", "not known" if archive.restorable is None else "nothing yet")
    spans = (
        f"{clock(each.since, now)} to {'now' if each.until is None else clock(each.until, now)}"
        for each in archive.restorable
    )
    return join(*(tag("div", span) for span in spans))


def queues(view: PageView, only: str = "") -> Html:
    """Nothing if the viewer sees none."""
    rows = []
    for row in view.queues.queues if view.queues is not None else ():
        if only not in ("", row.name):
            continue
        cells = {state: f"{row.counts[state]:,}" if row.counts else "?" for state in JOB_STATES}
        if row.counts.get("failed"):
            cells["failed"] = marked("warn", cells["failed"])
        wait = format_duration(max(0.0, view.wall - row.oldest_wall)) if row.oldest_wall else ""
        rows.append([program_link(row.name), *cells.values(), wait])
    headings = ["Name", *(state.capitalize() for state in JOB_STATES), "Longest wait"]
    title = "Queue" if only else "Queues"
    return section(title, records(headings, rows, "queues")) if rows else join()
