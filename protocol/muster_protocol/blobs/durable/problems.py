"""Reports blobs with too few copies, as one problem for each program, and damaged files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from muster_protocol.blobs.durable.copies import Survey
from muster_protocol.blobs.durable.records import BlobRecord
from muster_protocol.health.problems import Problem
from muster_protocol.types import Severity
from muster_protocol.units import format_size


def blob_problems(records: Iterable[BlobRecord], survey: Survey, *, wall: float) -> list[Problem]:
    """Each problem describes the program's blob with the fewest copies."""
    problems: dict[str, Problem] = {}
    for record in sorted(records, key=lambda each: len(survey.copies(each.file))):
        file = record.file
        copies = len(survey.copies(file))
        if copies >= survey.wanted or file.owner in problems:
            continue
        reason, fix = _why_too_few(record, survey) if copies else _why_none(record, survey)
        text = (
            f"the code or an artifact of {file.owner} ({format_size(file.size)}) has "
            f"{copies} of {survey.wanted} copies: {reason}"
        )
        severity = Severity.WARNING if copies else Severity.ERROR
        problems[file.owner] = Problem(f"blobs:{file.owner}", "", severity, text, fix, wall)
    return list(problems.values())


def damage_problems(survey: Survey, *, wall: float) -> Iterator[Problem]:
    """One problem for each host and program whose unpacked files need an administrator."""
    for node, report in sorted(survey.reports.items()):
        (host,) = survey.named([node])
        for name in dict.fromkeys(report.damaged + report.exposed):
            text = f"a file in the code or an artifact of {name} on {host} "
            if name in report.damaged:
                text += "is damaged, and cannot be replaced"
                fix = f"see the log of muster-worker there, then: muster blobs {name} --verify"
            else:
                text += "was damaged and is replaced, but the running program may have read it"
                fix = f"muster restart {name}"
            yield Problem(f"blobs:{name}", host, Severity.WARNING, text, fix, wall)


def _why_too_few(record: BlobRecord, survey: Survey) -> tuple[str, str]:
    if targets := ", ".join(survey.named(survey.targets(record.file))):
        return f"it will be copied to {targets}", f"wait, and see: muster blobs {record.file.owner}"
    absent = ", ".join(survey.named(survey.absent(record)))
    fix = f"start {absent}" if absent else "start missing hosts, or free some disk space"
    return survey.obstacles(record.file), fix


def _why_none(record: BlobRecord, survey: Survey) -> tuple[str, str]:
    fix = "deploy the same files again, or restore a backup"
    if absent := ", ".join(survey.named(survey.absent(record))):
        return f"it was last seen on {absent}", f"start {absent}; otherwise {fix}"
    return "all are lost or damaged", fix
