"""The state of volumes and their replicas, as `muster data`, `run`, `move` and `drain` show it."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from muster.control.cli.render import Block, Styled, Table, age, local_time
from muster_protocol.health.signs import format_value
from muster_protocol.programs.records import NO_MARK, frozen_fraction_max
from muster_protocol.units import format_duration

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster.scheduler.commands.waiting import NotDone, Progress
    from muster_protocol.control.programs import DataResult, DataRow, HostDataRow, ProgramsResult

FIRST_REPLICA_POLLS: Final = 15
"""How often `muster run` asks whether the first replica is complete, every 0.3 s. It may be
large."""


def data_of(context: Context, listed: ProgramsResult) -> list[DataRow]:
    """The volumes of these programs. A daemon of an earlier release has none, and knows no such
    request."""
    if not any(row.program is not None and row.program.data for row in listed.programs):
        return []
    rows: list[DataRow] = context.client.programs.volumes().programs
    return rows


def current_replicas(row: DataRow) -> list[HostDataRow]:
    """The other hosts with a replica from the program's newest run."""
    term = max((host.mark.term for host in row.hosts), default=0)
    edits = max((host.edits for host in row.hosts if host.node != row.node), default=0)
    replicas = [host for host in row.hosts if host.node != row.node and 0 < host.mark.term == term]
    return [host for host in replicas if row.node or host.edits == edits]


# --- views ----------------------------------------------------------------------------------------


def list_view(result: DataResult, scope: str) -> list[Block]:
    """One line for each program, then what is kept aside. `scope`: from `within_grants`."""
    if not result.programs:
        example = "muster run --name wiki --data DIR -- COMMAND"
        return [f"no program{scope} has data; run one with: {example}"]
    rows = []
    for row in result.programs:
        size = max((host.size_bytes for host in row.hosts), default=0)
        rows.append(
            [
                row.name,
                ", ".join(row.directories),
                row.node or "-",
                format_value(size, "bytes") if size else "-",
                replicas_text(row, why=False),
                f"{row.pause_s:.2f} s" if row.pause_s else "-",
                _verified(row),
            ]
        )
    headings = ["NAME", "DIRECTORY", "HOST", "SIZE", "REPLICAS", "PAUSE", "VERIFIED"]
    notes = [f"{row.name}: {note}" for row in result.programs for note in _notes(row)]
    return [
        Table(headings, rows),
        *notes,
        *(line for row in result.programs for line in _set_aside(row)),
    ]


def _verified(row: DataRow) -> str:
    """When the replica was verified that has waited longest."""
    times = [host.verified for host in current_replicas(row)]
    if not times:
        return "-"
    return age(time.time() - min(times)) if all(times) else "not yet"


def _notes(row: DataRow) -> list[str]:
    """All that is wrong with a volume, each reason once."""
    hosts: dict[str, list[str]] = {}
    for host in row.hosts:
        hosts.setdefault(host.trouble, []).append(host.node)
    notes = [f"{reason} (for {', '.join(nodes)})" for reason, nodes in hosts.items() if reason]
    is_new = not row.node or not (notes or row.kept_on or current_replicas(row))
    if row.why_not and is_new:
        notes.insert(0, row.why_not)
    return [*notes, *row.warnings, *larger_images(row)]


def larger_images(row: DataRow) -> list[str]:
    """A line for each image that takes more of its host's disk than was declared."""
    return [
        f"the image on {host.node} has {format_value(host.image_bytes, 'bytes')}, "
        "more than --data-size, and cannot shrink"
        for host in row.hosts
        if host.image_bytes and row.engine == "btrfs"
    ]


def details_view(result: DataResult) -> list[Block]:
    """How one volume is replicated, and what each host has."""
    (row,) = result.programs
    every_s = max(row.rules.every_s, row.pause_s / frozen_fraction_max(row.engine))
    how = f"replicas: {replicas_text(row, why=False)}"
    if row.pause_s:
        how = f"frozen for {row.pause_s:.2f} s every {format_duration(every_s)}; {how}"
    if row.kept_on and row.node:
        how = "a new version is on trial, and sends no snapshots until its verdict"
    if not row.rules.max_loss_s:
        how += "; it never fails over by itself"
    if not row.rules.copies:
        how = "it has no replicas, and stays on its host until somebody moves it"
    if row.why_not and not row.node:  # such as which host has newer data, and is away
        how = row.why_not
    return [
        how,
        *_image_lines(row),
        *(_host_line(result, host) for host in row.hosts),
        *(note for note in _notes(row) if note != how),
        *_set_aside(row),
    ]


def _image_lines(row: DataRow) -> list[str]:
    hours, days = row.rules.keep or (0, 0)
    retained = f"; it retains {hours} hourly and {days} daily snapshots" if hours or days else ""
    size = format_value(row.rules.size_bytes, "bytes")
    return [f"btrfs image of {size}{retained}"] if row.engine == "btrfs" else []


def directories_on(node: str, row: DataRow, result: DataResult) -> list[str]:
    """Where a host has a volume. In a test cluster, that is below the host's own folder."""
    head, found, tail = result.below.rpartition(f"/{result.here}/")
    below = f"{head}/{node}/{tail}" if found else ""
    return [below + directory for directory in row.directories]


def _host_line(result: DataResult, host: HostDataRow) -> str:
    (row,) = result.programs
    kept = "; kept for the rollback" if host.node in row.kept_on else ""
    if row.kept_on and host.node == row.home:
        kept = "; written by the version on trial"
    places = ", ".join(directories_on(host.node, row, result))
    return f"{places} on {host.node}: {_contents(host)}{kept}"


def replicas_text(row: DataRow, *, why: bool = True) -> str:
    """The current replicas with their ages, the newest first, or how far the first one is. `why`:
    or why there is none."""
    if row.kept_on:
        return Styled(f"on trial: the rollback's snapshot is on {', '.join(row.kept_on)}", "warn")
    if (replicas := current_replicas(row)) or not row.node:
        return ", ".join(f"{host.node}{_age(host)}" for host in replicas) or "none"
    size = max((max(host.size_bytes, host.missing_bytes) for host in row.hosts), default=0)
    missing = [host.missing_bytes for host in row.hosts if host.missing_bytes and not host.trouble]
    if missing:
        detail = f"{format_value(size - min(missing), 'bytes')} of {format_value(size, 'bytes')}"
    else:
        detail = row.why_not if why else ""
    return Styled(f"not protected: {detail}" if detail else "not protected", "warn")


def _set_aside(row: DataRow) -> list[Block]:
    from muster_protocol.programs.rules.storage import CONVERTED_SUFFIX, FOREIGN_SUFFIX, IMAGE_MARK

    unless = "unless you need its snapshots"
    hints = {
        IMAGE_MARK + CONVERTED_SUFFIX: f"the old image: you can delete it, {unless}",
        IMAGE_MARK: "the old image, which may have data that no other host has",
        CONVERTED_SUFFIX: "the old engine's copy: you can delete it",
        FOREIGN_SUFFIX: "only the files that were written into its replica",
    }

    def hint(path: str) -> str:
        return next((f" ({text})" for suffix, text in hints.items() if path.endswith(suffix)), "")

    return [
        f"kept aside on {host.node}: {path}{hint(path)}"
        for host in row.hosts
        for path in host.aside
    ]


def _age(host: HostDataRow) -> str:
    return f" ({age(time.time() - host.wall)})" if host.wall else ""  # else it is empty


def _contents(host: HostDataRow) -> str:
    # 0: also if it is not known.
    size = format_value(host.size_bytes, "bytes") if host.size_bytes else ""
    when = f"from {local_time(host.wall)}" if host.wall else ""
    verified = f"verified {age(time.time() - host.verified)}" if host.verified else ""
    edited = "edited since it stopped" if host.edits and host.is_original else ""
    return ", ".join(filter(None, (size, when, verified, edited))) or "nothing yet"


# --- after `muster run` ---------------------------------------------------------------------------


def report_volume(context: Context, name: str, error: NotDone | None = None) -> None:
    """Report the volume of a program that has just started, how long it stands still for a
    snapshot, and where its first replica is. A large one takes longer than this waits. `error`: why
    it does not start. If several hosts have a directory that it has never used, this gets a
    hint."""
    from muster.scheduler.commands.waiting import call_with_retry, sleep

    for _ in range(1 if error else FIRST_REPLICA_POLLS):
        result = call_with_retry(context, context.client.programs.volumes, name)
        (row,) = result.programs
        if not row.rules.copies or current_replicas(row):
            break
        sleep(None)
    lines = details_view(result)
    notes = [note for note in _notes(row) if note != lines[0] and note not in str(error)]
    head = lines[1 : 1 + len(row.hosts)] if error else lines[:2]
    for line in [*head, *notes]:
        context.terminal.note(str(line))
    if row.was_empty and not error:
        places = " or ".join(directories_on("n*", row, result))
        context.terminal.note(f"no host had files in {places}: it began with an empty one")
    if error and len(row.hosts) > 1 and row.hosts[0].mark == NO_MARK:
        newest = max(row.hosts, key=lambda host: host.wall).node
        error.hint = f"repeat this with --replace --data-from {newest}: it keeps the others aside"


# --- for `muster move` ----------------------------------------------------------------------------


def until_volume_moved(context: Context, name: str, to: str) -> None:
    """Wait until the volume of a program that does not run is on that host. Errors: NotDone."""
    from muster.scheduler.commands.verdicts import not_moved
    from muster.scheduler.commands.waiting import call_with_retry, instances_of, until

    def classify(result: ProgramsResult) -> Progress:
        (row,) = call_with_retry(context, context.client.programs.volumes, name).programs
        return "done" if row.home == to or any(instances_of(result, to)) else "quiet"

    result, has_moved = until(context, classify, name)
    if not has_moved:
        error = not_moved(name, to, result)
        error.hint = f"muster data {name}"
        raise error


def report_arrival(context: Context, row: DataRow) -> None:
    """Say if a volume that has just moved was not verified."""
    from muster_protocol.scheduler.replicas import UNVERIFIED

    is_verified = any(host.verified for host in row.hosts if host.node == row.node)
    if not is_verified:
        context.terminal.note(f"{row.name}: {UNVERIFIED}")
