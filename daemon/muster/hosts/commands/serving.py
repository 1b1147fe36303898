"""Counts what serves in a cluster, and waits until as much serves as before.

The cluster's verdict is no gate: it can be HEALTHY while a standby is still missing, and an old
problem can keep it DEGRADED for ever.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterator, Mapping
from typing import TYPE_CHECKING, Final, NamedTuple

from muster.client.errors import NotQuorate, TimedOut, Unreachable, Unsupported
from muster.scheduler.commands.volume_status import current_replicas, data_of
from muster.scheduler.commands.waiting import NotDone, call_with_retry, instances_of
from muster_protocol.programs.conditions import serves
from muster_protocol.units import short_duration

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.postgres import DatabaseRow
    from muster_protocol.control.programs import ProgramRow, ProgramsResult

POLL_INTERVAL_S: Final = 1.0
STEADY_POLLS: Final = 3
"""A report can be a few seconds old."""

ALL: Final = 2**31
"""As a target: as many as are wanted."""

VOTERS: Final = "voters"


class Level(NamedTuple):
    """How many of something serve, and how many should. `protects`: they keep data."""

    have: int
    wanted: int
    protects: bool = False


def daemon_of(host: str) -> str:
    return f"the daemon of {host}"


def worker_of(host: str) -> str:
    return f"the worker of {host}"


def replicas_of(program: str) -> str:
    return f"replicas of the volume of {program}"


def levels(context: Context, *, counts_drained: bool = False) -> dict[str, Level]:
    """Each key names what it counts. `counts_drained`: a worker need not take programs. Errors: as
    `Client.call`."""
    client = context.client
    members = [each for each in context.requests.members().members if each.state != "left"]
    listed = client.programs.list()
    hosts = {each.name for each in listed.hosts if not each.is_drained}
    workers = {each.name for each in listed.hosts} if counts_drained else hosts
    odd = len(members) if len(members) % 2 else len(members) - 1  # two hosts have one voter
    voters = min(client.admin.raft().voters_wanted, odd)
    found = {VOTERS: Level(client.status().voters_reachable, voters, protects=True)}
    for each in members:
        found[daemon_of(each.name)] = Level(each.state == "alive", 1)
        found[worker_of(each.name)] = Level(each.name in workers, 1)
    found |= _of_programs(listed, hosts)
    found |= _of_volumes(context, listed, hosts)
    for row in databases(context):
        current = sum(each.replication not in ("", "behind") for each in row.servers)
        standbys = Level(current * row.is_writable, len(row.servers) - 1, protects=True)
        found[f"standbys of {row.name}"] = standbys
        found[f"the proxies of {row.name}"] = Level(not row.cut_off_proxies, 1)
    with contextlib.suppress(Unsupported):  # an earlier release has none
        blobs = client.call("blobs.list")
        for blob in (each for each in blobs.blobs if each.is_complete):
            key = f"copies of the blob {blob.sha256[:12]} of {blob.program}"
            found[key] = Level(len(blob.hosts), blobs.wanted, protects=True)
    return found


def databases(context: Context) -> list[DatabaseRow]:
    """Those that should run."""
    try:
        return [row for row in context.client.call("postgres.list").databases if not row.is_stopped]
    except Unsupported:  # an earlier release has none
        return []


def services(listed: ProgramsResult) -> Iterator[ProgramRow]:
    """The programs that should always run."""
    for row in listed.programs:
        if row.program is not None and row.program.is_wanted and not row.program.task.once:
            yield row


def _eligible(row: ProgramRow, hosts: set[str]) -> set[str]:
    assert row.program is not None
    return hosts & set(row.program.on or hosts)


def _of_programs(listed: ProgramsResult, hosts: set[str]) -> Iterator[tuple[str, Level]]:
    for row in services(listed):
        assert row.program is not None
        have = sum(serves(each.judged) for each in row.copies)
        wanted = len(_eligible(row, hosts) if row.program.everywhere else row.copies)
        level = Level(have == wanted, 1) if row.program.keyed else Level(have, wanted)
        yield f"instances of {row.name}", level


def _of_volumes(
    context: Context, listed: ProgramsResult, hosts: set[str]
) -> Iterator[tuple[str, Level]]:
    rows = {row.name: row for row in services(listed)}
    for volume in data_of(context, listed):
        row = rows.get(volume.name)
        if row is None or volume.is_over_limit or row.state == "failed":
            continue  # it sends no snapshots
        have = sum(each.node in hosts for each in current_replicas(volume))
        wanted = min(volume.rules.copies, len(_eligible(row, hosts)) - 1)
        can_run = not any(each.is_refused for each in row.copies)
        yield replicas_of(row.name), Level(have, wanted, protects=can_run)


def missing(targets: Mapping[str, int], present: Mapping[str, Level]) -> list[str]:
    """What has not reached its target. A program that somebody has stopped since does not count."""
    needed = {key: min(targets.get(key, 0), level.wanted) for key, level in present.items()}
    return [
        key if needed[key] == 1 else f"{key} ({level.have} of {needed[key]})"
        for key, level in present.items()
        if level.have < needed[key]
    ]


def until_reached(
    context: Context,
    targets: Mapping[str, int],
    *,
    wait_s: float,
    hosts: Collection[str] = (),
    counts_drained: bool = False,
) -> None:
    """`hosts`: new ones, of which the cluster may not have heard yet. `counts_drained`: as for
    `levels`.

    Errors: NotDone if nothing more serves for `wait_s`; as `Client.call`.
    """
    unknown = {worker_of(name): Level(0, 1) for name in hosts}
    seen: set[str] = set()
    advanced_at = time.monotonic()
    steady = 0
    while steady < STEADY_POLLS:
        try:
            present = unknown | levels(context, counts_drained=counts_drained)
            lacks = ", ".join(missing(targets, present))
        except (NotQuorate, TimedOut, Unreachable) as error:
            lacks = f"the cluster ({error})"
        steady = 0 if lacks else steady + 1
        if lacks and lacks not in seen:
            seen.add(lacks)
            advanced_at = time.monotonic()
            context.terminal.note(f"waiting for {lacks}")
        if lacks and time.monotonic() - advanced_at > wait_s:
            how = "muster status says why. Fix that, stop the program or undrain the host"
            what = f"still missing after {short_duration(wait_s)}: {lacks}"
            raise NotDone(what, f"{how}, and repeat this command")
        time.sleep(POLL_INTERVAL_S)  # no watch covers all of these


def until_jobs_end(context: Context, host: str, *, wait_s: float) -> None:
    """Wait for the runs that a host has now. Later ones might never leave a gap.

    Errors: NotDone after `wait_s`; as `Client.call`.
    """

    def runs() -> set[tuple[str, int]]:
        listed = call_with_retry(context, context.client.programs.list, is_stored=False)
        here = instances_of(listed, host)
        return {(row.name, x.epoch) for row, x in here if row.program and row.program.task.once}

    def names() -> str:
        return ", ".join(sorted({name for name, _ in left}))

    deadline = time.monotonic() + wait_s
    if left := runs():
        context.terminal.note(f"waiting for the end of {names()} on {host}")
    while left:
        if time.monotonic() >= deadline:
            what = f"still running on {host} after {short_duration(wait_s)}: {names()}"
            raise NotDone(what, "repeat this command later, or with a longer --wait")
        time.sleep(POLL_INTERVAL_S)  # a poll of the running jobs
        left &= runs()
