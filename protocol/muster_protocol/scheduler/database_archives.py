"""The problems of a database's archive."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from muster_protocol.programs.postgres.archives import Archive, ArchiveReport
from muster_protocol.programs.postgres.generations import Report
from muster_protocol.programs.postgres.servers import primary_of


def archive_findings(
    name: str, archive: Archive | None, reports: Mapping[str, Report]
) -> Iterator[tuple[str, str, str]]:
    """The kind, text and next step of each. All are warnings, because commits go on."""
    subject = f"the database {name}"
    command = f"muster postgres archive {name}"
    logs = f"muster logs {name}"
    primary = primary_of(reports)
    found = {host: each.archive for host, each in reports.items() if archive and each.archive}
    own = found.get(primary) or ArchiveReport()
    failing = sorted((x for x in found if found[x].error), key=lambda host: (host != primary, host))
    if archive and own.is_off:
        resume = command if archive.location else f"{command} --to REPOSITORY"
        fix = f"{resume}; or, if this is only a copy, {command} --off"
        yield "database-archive", f"{subject} archives no WAL, although it had an archive", fix
    elif failing:
        text = f"{subject} cannot use its repository on {failing[0]}: {found[failing[0]].error}"
        yield "database-archive", text, f"bring it back, or repeat {command} with new keys"
    elif primary and reports[primary].is_archive_late:
        yield "database-archive", f"{subject} fills its disk with WAL that is not archived", logs
    if own.gap:
        text = f"the archive of {subject} lacks the WAL segment {own.gap}"
        fix = f"muster postgres status shows what can be restored; {command} clears this"
        yield "database-gap", f"{text}, so some times cannot be restored", fix
    elif own.has_lost_wal:
        text = f"the archive of {subject} has lacked WAL segments, which muster has put back"
        yield "database-gap", text, f"find out what deletes files there; {command} clears this"
    if own.backup_error:
        text = f"the last base backup of {subject} has a fault: {own.backup_error}"
        yield "database-backup", text, f"{command} tries again"
