"""Words what visitors will notice of a release, for the plan of `muster apply`."""

from __future__ import annotations

from typing import Final

from muster_protocol.programs.overlap import starting_first
from muster_protocol.programs.plans import Course, Notice
from muster_protocol.programs.records import Program

SENTENCES: Final[dict[Course, str]] = {
    "unaffected": "no pause, because no server is replaced",
    "overlap": "no pause, because the old version serves until the new one is healthy",
    "rolling": "no pause, because the instances update one at a time",
    "members": "a pause, because the old version of {stopping} stops before the new one starts",
    "restart": "a pause, because {whole} stops before the new version starts",
    "snapshot": "a pause, because `on-failure rollback` stops {whole} for a snapshot",
}


def notice_lines(notice: Notice, program: Program) -> list[str]:
    whole = "the whole group" if program.task.members else "the program"
    sentence = SENTENCES[notice.course].format(stopping=", ".join(notice.stopping), whole=whole)
    lines = [f"visitors notice {sentence}"]
    if notice.rolls_data_back:
        lines.append("a failure would roll the data back to that snapshot")
    elif notice.rolls_data_back is not None:
        lines.append("a failure would not roll the data back")
    if notice.could_start_first:
        where = f" on {', '.join(notice.could_start_first)}" if program.task.members else ""
        condition = "if it has a health check, and two versions can share their data"
        lines.append(f"`start-first`{where} would avoid the pause, {condition}")
    elif notice.course in ("restart", "snapshot") and starting_first(program.task):
        lines.append(
            "`start-first` does not apply to a release that adds it, or that changes other "
            "servers, the list of members, their names and ports, or the group's own options"
        )
    return lines
