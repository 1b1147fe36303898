"""The second step of `muster restore`: the volumes go to their hosts, and the programs start.

All programs are on hold until the last volume is there, so none starts without its data, or without
the database that it needs. Progress is in the store: a program whose volume has arrived has another
choice of data (`DataRules.use_wall`) than in the backup. So this step can be repeated at any time,
and never replaces a volume twice.
"""

from __future__ import annotations

import collections
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from muster.backups.commands import blobs, databases
from muster.backups.commands.open_rollouts import OpenRollout, open_rollouts
from muster.backups.commands.saving import read_store
from muster.client.errors import RequestError
from muster.control.cli import render
from muster.control.cli.context import Context, Exit
from muster.postgres.commands import servers
from muster.scheduler.commands import program_views, waiting
from muster.scheduler.commands.data_transfer import REPLY_TIMEOUT_S, send_archive
from muster.store.commands import manifest as m
from muster.store.commands.contents import listed, programs_of
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.programs.declare import renamed
from muster_protocol.programs.images import is_pinned
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.rollouts import UP_S, deadline_s
from muster_protocol.scheduler.instances import FAILURES_PER_HOST, STABLE_S
from muster_protocol.units import short_size
from muster_protocol.volumes.import_hosts import choose_host

if TYPE_CHECKING:
    import argparse

    from muster_protocol.control.programs import InstanceRow, ProgramRow, ProgramsResult
    from muster_protocol.programs.records import Program
    from muster_protocol.store.registry import Registry

FIX_HINT: Final = (
    "nothing changed. Fix this and repeat the command; --skip NAME leaves a program stopped"
)


class Plan(msgspec.Struct):
    """`programs`: the declarations to store. `hosts`: where each volume goes. `problems`: why the
    restore cannot go on. `notes`: for the user. `rollbacks`: the programs that return to their good
    version. `databases`: those that get their data."""

    programs: dict[str, Program] = {}
    hosts: dict[str, str] = {}
    rollbacks: list[str] = []
    databases: list[str] = []
    problems: list[str] = []
    notes: list[str] = []


def restore_programs(args: argparse.Namespace, context: Context, backup: Path) -> int:
    """Returns the exit code. Errors: MusterError, OSError."""
    manifest = m.read_manifest(backup)
    current = context.client.programs.list()
    state = read_store(backup, manifest)
    plan = _plan(args, context, manifest, state, current)
    if plan.problems:
        for problem in plan.problems[:-1]:
            context.terminal.error(problem)
        raise waiting.NotDone(plan.problems[-1], FIX_HINT)
    if not (current.is_held or plan.programs or plan.databases):
        blobs.restore(context, backup, manifest, state, args.skip)  # after an early `muster resume`
        context.terminal.note(f"all of {backup} is restored already; any later data were kept")
        how = "stop the workers and daemons, move /var/lib/muster away on each host"
        context.terminal.note(f"to go back to the backup, {how}, and restore it again")
        return _report(context, manifest)
    for line in (*plan.notes, *manifest.contents.repeats()):
        context.terminal.note(line)
    question = "Start the programs? No host of the old cluster may still run them."
    if not args.yes and not context.is_confirmed(question):
        return Exit.FAILED
    blobs.restore(context, backup, manifest, state, args.skip)
    for name in plan.databases:
        databases.await_backup(context, state, name, holds_programs=current.is_held)
    _store_programs(context, backup, manifest, plan)
    context.client.programs.resume()
    for name in plan.databases:
        databases.restore(context, backup, manifest, name)
    return _report(context, manifest)


def _store_programs(context: Context, backup: Path, manifest: m.Manifest, plan: Plan) -> None:
    """Give each program its hosts and its volume."""
    for name, program in plan.programs.items():
        if node := plan.hosts.get(name, ""):
            parts = m.verified(backup / m.volume_file(name), manifest.volumes[name])
            try:
                send_archive(context, name, node, parts)
            except RequestError as error:
                hint = "fix this and repeat the command: it goes on with this volume"
                raise waiting.NotDone(f"the volume of {name}: {error}", hint) from error
        if name in plan.rollbacks:
            context.client.programs.rollback(name, to=program.number)
        context.client.admin.rehome(
            name,
            list(program.on),
            prefer=list(program.prefer),
            is_wanted=program.is_wanted,
            use=node,
        )
        if node:
            context.terminal.note(f"{name}: its volume is on {node}")


# --- the plan -------------------------------------------------------------------------------------


def _plan(
    args: argparse.Namespace,
    context: Context,
    manifest: m.Manifest,
    state: Registry,
    current: ProgramsResult,
) -> Plan:
    members = [
        member.name for member in context.requests.members().members if member.state == "alive"
    ]
    new_names = dict(args.rename)
    saved = programs_of(state)
    unfinished = open_rollouts(state, manifest)
    plan = Plan()
    due = {}
    check_options(args, manifest, saved, members)
    plan.notes.append(f"hosts: {listed(sorted(members))}; the backup had {listed(manifest.hosts)}")
    for row in current.programs:
        name = row.name
        present = row.program
        if present is None or name not in saved:
            continue
        is_due = _lacks_data(context, row, saved[name], manifest, is_held=current.is_held)
        # Otherwise an earlier run has restored it, and the operator may have changed it since.
        is_open = is_due or current.is_held
        is_restored_now = is_open and name not in args.skip
        program = present
        if name in unfinished and is_restored_now and present.number == saved[name].number:
            program = _plan_rollback(plan, name, unfinished[name]) or present
        program = renamed(program, new_names)
        if is_open:  # an earlier run may have skipped it
            program = replace(program, is_wanted=is_restored_now and saved[name].is_wanted)
        absent = [host for host in (*program.on, *program.prefer) if host not in members]
        if is_restored_now and _plan_data(plan, name, program, manifest, absent, is_due=is_due):
            due[name] = program
        if absent:
            plan.notes.append(f"{name} names {', '.join(dict.fromkeys(absent))}, which is not here")
        if program != present or name in due:
            plan.programs[name] = program
    homes = {name: new_names.get(part.home, part.home) for name, part in manifest.volumes.items()}
    _place(context, plan, due, manifest, homes)
    return plan


def _plan_rollback(plan: Plan, name: str, rollout: OpenRollout) -> Program | None:
    """The last good version of a program whose rollout had not ended, if there is one."""
    plan.notes.append(rollout.note)
    if rollout.good is not None:
        plan.rollbacks.append(name)
    return rollout.good


def _plan_data(
    plan: Plan,
    name: str,
    program: Program,
    manifest: m.Manifest,
    absent: list[str],
    *,
    is_due: bool,
) -> bool:
    """Note what keeps a program from its hosts or its data. Returns whether its volume has to be
    placed. `is_due`: it has got no data yet."""
    on = program.on
    if on and set(on) <= set(absent):
        how = f"let it join, or name its successor by --rename {on[0]}=NEW"
        plan.problems.append(f"{name} may run on {', '.join(on)} only: {how}")
    elif is_due and is_database(program):
        _plan_database(plan, name, program, manifest, absent)
    elif is_due and name not in manifest.volumes:
        reason = manifest.missing[m.volume_file(name)]
        plan.problems.append(f"the backup lacks the volume of {name}: {reason}")
    else:
        return is_due
    return False


def _plan_database(
    plan: Plan, name: str, program: Program, manifest: m.Manifest, absent: list[str]
) -> None:
    if name not in manifest.databases:
        reason = manifest.missing.get(m.database_file(name), "an earlier release has made it")
        plan.problems.append(f"the backup lacks the database {name}: {reason}")
    elif len(set(program.on).difference(absent)) < 2:
        how = f"let {absent[0]} join, or name its successor by --rename {absent[0]}=NEW"
        plan.problems.append(f"the database {name} needs two of its hosts for commits: {how}")
    else:
        part = manifest.databases[name]
        plan.databases.append(name)
        plan.notes.append(f"{name}: {short_size(part.bytes)} as of {render.local_time(part.wall)}")


def check_options(
    args: argparse.Namespace, manifest: m.Manifest, saved: dict[str, Program], members: list[str]
) -> None:
    """Errors: UsageError for a name that means nothing."""
    known = set(manifest.hosts)
    for program in saved.values():
        known.update(program.on, program.prefer)
    for old, new in args.rename:
        if old not in known:
            raise UsageError(
                f"--rename: the backup has no host {old}, only {listed(sorted(known))}"
            )
        if new not in members:
            raise UsageError(f"--rename: {new} is no member that answers: let it join first")
        if new != old and new in dict(args.rename):
            raise UsageError(f"--rename: {new} cannot be both an old name and a new one")
    for name in args.skip:
        if name not in saved:
            raise UsageError(f"--skip: the backup has no program {name}")


def _lacks_data(
    context: Context, row: ProgramRow, saved: Program, manifest: m.Manifest, *, is_held: bool
) -> bool:
    """Whether a program had a volume or is a database, and has got no data in this cluster."""
    if is_database(row.program):
        return servers.database(context, row.name).needs_recovery
    had_one = row.name in manifest.volumes or m.volume_file(row.name) in manifest.missing
    rules = row.program.data if row.program is not None else None
    if not had_one or rules is None or saved.data is None or rules.use_wall != saved.data.use_wall:
        return False
    if is_held:
        return True
    # After `muster resume`, it may have started with a volume that its host still had.
    (data,) = context.client.programs.volumes(row.name).programs
    epochs = [
        max(instance.epoch, instance.ended.epoch if instance.ended else 0)
        for instance in row.copies
    ]
    return not data.node and max(epochs, default=0) <= manifest.revision


def _place(
    context: Context,
    plan: Plan,
    due: dict[str, Program],
    manifest: m.Manifest,
    homes: dict[str, str],
) -> None:
    """Choose a host for each volume, for the largest first: its former one, else the one that has
    got the fewest."""
    if due:
        waiting.until_hosts_started(context)
    used_bytes = collections.Counter[tuple[str, int]]()
    for name in sorted(due, key=lambda name: -manifest.volumes[name].bytes):
        image = due[name].image_rules
        size = image.size_bytes if image else manifest.volumes[name].bytes
        rows = context.requests.with_timeout(REPLY_TIMEOUT_S).volumes_hosts(name=name).hosts
        hosts = [
            replace(row, free_bytes=row.free_bytes - used_bytes[row.node, row.device])
            for row in rows
        ]
        volume_counts = collections.Counter(plan.hosts.values())
        hosts.sort(key=lambda host: (volume_counts[host.node], -host.free_bytes))
        try:
            host = choose_host(name, due[name], hosts, size_bytes=size, first=(homes[name],))
        except LocalError as error:
            plan.problems.append(str(error))
            continue
        plan.hosts[name] = host.node
        used_bytes[host.node, host.device] += size
        when = render.local_time(manifest.volumes[name].wall)
        archived = short_size(manifest.volumes[name].bytes)
        plan.notes.append(f"{name}: {archived} as of {when} go to {host.node}")


# --- the end --------------------------------------------------------------------------------------


def _report(context: Context, manifest: m.Manifest) -> int:
    """Wait until all services run, or nothing happens any more. Returns the exit code."""

    def classify(result: ProgramsResult) -> waiting.Progress:
        late = [row for row in result.programs if not _is_restored(row)]
        coming = [row for row in late if not _has_failed(row, after=manifest.revision)]
        if result.is_held or any(_is_starting(row, each) for row in coming for each in row.copies):
            return "busy"
        if late and not coming:
            return "refused"
        return "quiet" if late else "done"

    result, is_done = waiting.until(context, classify)
    context.show(result, program_views.programs)
    if late := [row.name for row in result.programs if not (is_done or _is_restored(row))]:
        hint = f"muster explain {late[0]}"
        if any(_may_lack_image(row) for row in result.programs if row.name in late):
            hint += "; if a registry has lost the saved digest of an image, deploy with --pull"
        context.terminal.error(f"not running yet: {listed(late)}", hint)
    return Exit.FAILED if late else Exit.OK


def _may_lack_image(row: ProgramRow) -> bool:
    is_refused = any(instance.is_refused for instance in row.copies)
    return is_refused and row.program is not None and is_pinned(row.program.task)


def _is_starting(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether an instance starts for the first time, or has not shown yet that it stays."""
    if instance.judged.is_up:
        return (instance.age_s or 0.0) < (STABLE_S + UP_S if _is_unproven(row) else UP_S)
    return bool(instance.node) and not instance.failures


def _is_unproven(row: ProgramRow) -> bool:
    """Whether a program has a new version that has not been healthy yet."""
    rollout = row.rollout
    return rollout is not None and rollout.is_new and rollout.state in program_views.UNFINISHED


def _has_failed(row: ProgramRow, *, after: int) -> bool:
    """Whether a program is not worth more waiting. One that has worked before gets several
    attempts, because it may need another one that still starts. `after`: the backup's revision."""
    assert row.program is not None
    timeout_s = deadline_s(row.program)
    attempts = 1 if _is_unproven(row) else FAILURES_PER_HOST

    def has_failed(instance: InstanceRow) -> bool:
        if instance.state == "starting" and (instance.age_s or 0.0) > timeout_s:
            return True
        has_ended_here = instance.ended is not None and instance.ended.epoch > after
        return has_ended_here and instance.failures >= attempts

    failed = list(map(has_failed, row.copies))
    return any(failed) and (_is_unproven(row) or all(failed))


def _is_restored(row: ProgramRow) -> bool:
    """Whether a program needs no more waiting. A job may take hours, or have failed long ago."""
    program = row.program
    if program is None or not program.is_wanted or program.task.once:
        return True
    return not _is_unproven(row) and any(
        instance.judged.is_up and (instance.age_s or 0.0) >= UP_S for instance in row.copies
    )
