"""The output of commands about programs."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.control.cli.render import VALUE_SHOWN, Block, Styled, Table, age
from muster_protocol.programs.reasons import LOADS, Plain, cause_of, code_of
from muster_protocol.programs.records import Container, Task
from muster_protocol.programs.workloads import (
    Address,
    Agent,
    Command,
    Group,
    Ingress,
    Unit,
    is_address,
    workload_of,
)
from muster_protocol.units import format_size, short_duration

if TYPE_CHECKING:
    from muster.control.cli.render import Terminal
    from muster_protocol.control.programs import (
        ApplyResult,
        EndedRow,
        ExplainResult,
        InstanceRow,
        ProgramLogItem,
        ProgramRow,
        ProgramsResult,
        PutResult,
    )
    from muster_protocol.programs.records import Program

_STATES: Final = {
    "running": "good",
    "done": "good",
    "loading": "warn",
    "impaired": "bad",
    "starting": "warn",
    "stopping": "warn",
    "waiting": "warn",
    "stopped": "dim",
    "failed": "bad",
}

ARTIFACT_HEADINGS: Final = ("ARTIFACT", "SIZE", "DIGEST")

NOTE_SHOWN: Final = 100
"""Characters of a note in a table. A longer one also stands whole below it."""

EARLIER: Final = "(earlier version)"

UNFINISHED: Final = ("trial", "failed")
"""The states of a rollout in which some instances may still run the earlier version."""

VERDICTS_SHOWN: Final = 20
"""After `muster apply`, more programs than these share one line."""

HOSTS_SHOWN: Final = 4
"""A class with keys has one line, with the names of so many hosts."""


def programs(result: ProgramsResult) -> list[Block]:
    """One line for each instance of each program, and for each class with keys."""
    held: list[Block] = []
    if result.is_held:
        reason = "these programs come from a backup or a recovered cluster"
        how = "start them with: muster resume"
        if any(row.program is not None and row.program.data for row in result.programs):
            how += "; or on new hosts, which need the volumes: muster restore DIR"
        else:
            how += "; or to finish a restore: muster restore DIR"
        held = [Styled(f"ON HOLD: {reason}; {how}", "warn")]
    if result.former_hosts:
        from muster_protocol.scheduler.lease_status import former_workers

        former = former_workers(result.former_hosts, is_held=result.is_held)
        held.append(Styled("; ".join(former), "warn"))
    if result.is_store_full:
        held.append(Styled("the store is full, so agents may stand still: muster status", "warn"))
    if not result.programs:
        return [*held, "no programs; run one with: muster run --name web -- COMMAND"]
    has_many = any(
        len({_slot(row, instance) for instance in row.copies}) > 1 for row in result.programs
    )
    shown = [each for row in result.programs for each in (row, *row.jobs)]
    rows = [line for row in shown for line in _lines(row, has_many=has_many)]
    instance_heading = ["INSTANCE"] if has_many else []
    table = Table(["NAME", *instance_heading, "STATE", "NODE", "FOR", "PROGRAM", "NOTE"], rows)
    notes = (
        (row.name, instance, _note(row, instance))
        for row in result.programs
        for instance in row.copies
    )
    long_notes = [
        f"{name}: {_reworded(instance)}"
        for name, instance, note in notes
        if instance.note and len(note) > NOTE_SHOWN
    ]
    rollouts = [f"{row.name}: {note}" for row in result.programs if (note := _rollout_note(row))]
    return [*held, table, *dict.fromkeys(long_notes), *rollouts]


def with_members(result: ProgramsResult) -> list[Block]:
    """The table of programs, with a line for each member of a group and each artifact."""
    rows = [
        [
            each.name,
            _state("impaired" if each.judged.kind == "impaired" else each.state),
            instance.node,
            str(each.restarts),
            each.image or "-",
            _short(each.problem, NOTE_SHOWN),
        ]
        for row in result.programs
        for instance in row.copies
        for each in instance.members
    ]
    table = Table(["MEMBER", "STATE", "NODE", "RESTARTS", "IMAGE", "NOTE"], rows)
    files = [each for row in result.programs if row.program for each in artifacts(row.program)]
    blocks = [*programs(result), "", table] if rows else programs(result)
    return [*blocks, "", Table([*ARTIFACT_HEADINGS], files)] if files else blocks


def artifacts(program: Program) -> list[list[str]]:
    """The rows below `ARTIFACT_HEADINGS`."""
    from muster_protocol.programs.artifacts import all_artifacts

    return [
        [name, format_size(program.task.blobs[each.digest]), each.digest[:12]]
        for name, each in all_artifacts(program.task).items()
    ]


def programs_here(result: ProgramsResult) -> list[Block]:
    """The programs of this host, which are all that it knows without a quorum."""
    if not result.programs:
        return ["no programs run on this host; those of others are not known"]
    rows = [
        [row.name, _state(instance.state), short_duration(instance.age_s or 0.0)]
        for row in result.programs
        for instance in row.copies
    ]
    return ["only the programs of this host are known:", Table(["NAME", "STATE", "FOR"], rows)]


def _lines(row: ProgramRow, *, has_many: bool) -> list[list[str]]:
    summary = what(row.program)
    if not row.copies:
        return [[row.name, *(["-"] if has_many else []), _state(row.state), "-", "-", summary, ""]]
    is_class = row.program is not None and row.program.keyed
    return [
        [
            row.name,
            *([_slot(row, instance)] if has_many else []),
            _state(_shown_state(instance.state, row.copies if is_class else [instance])),
            instance.node or "-",
            "-" if instance.age_s is None else short_duration(instance.age_s),
            _what_runs(row, instance) or summary,
            _short(_note(row, instance), NOTE_SHOWN),
        ]
        for instance in ([_as_one(row)] if is_class else row.copies)
    ]


def _what_runs(row: ProgramRow, instance: InstanceRow) -> str:
    """The summary of an instance that does not run all of its declaration; otherwise ""."""
    from muster_protocol.programs.slots import absent_members

    if row.program is None or row.program.keyed:
        return ""
    if _runs_earlier_version(row, instance):
        return EARLIER
    absent = absent_members(row.program, instance.copy)
    names = (name for name in row.program.task.member_names if absent and name not in absent)
    return _short(", ".join(names), VALUE_SHOWN)


def _runs_earlier_version(row: ProgramRow, instance: InstanceRow) -> bool:
    """Whether a rollout of other code has not replaced this instance yet."""
    rollout = row.rollout
    if row.program is None or rollout is None or not instance.node:
        return False
    is_open = rollout.is_new and rollout.state in UNFINISHED
    return is_open and instance.version < (row.program.alike_since or row.program.version)


def _as_one(row: ProgramRow) -> InstanceRow:
    """A class with keys, which is on many hosts, as one instance."""
    hosts = [instance.node for instance in row.copies if instance.node]
    where = ", ".join(hosts) if len(hosts) <= HOSTS_SHOWN else f"{len(hosts)} hosts"
    count = "1 agent" if row.agents == 1 else f"{row.agents} agents"
    notes = dict.fromkeys([count, *(_note(row, instance) for instance in row.copies)])
    age_s = max(
        (instance.age_s for instance in row.copies if instance.age_s is not None), default=None
    )
    note = "; ".join(filter(None, notes))
    merged = replace(row.copies[0], state=row.state, node=where, age_s=age_s, ended=None)
    return replace(merged, note=note, cause=cause_of(Plain(note)))


def _slot(row: ProgramRow, instance: InstanceRow) -> str:
    """The number of an instance. Those of a program that runs everywhere have none, only a node."""
    return "-" if row.program is not None and row.program.everywhere else instance.copy or "-"


def _shown_state(state: str, instances: list[InstanceRow]) -> str:
    """The state as `muster ps` shows it. In JSON, an agent that is loading stays `waiting` or
    `starting`, and an impaired instance `running`."""
    if state == "running" and any(each.judged.kind == "impaired" for each in instances):
        return "impaired"
    is_loading = any(code_of(instance.reason) in LOADS for instance in instances)
    is_pending = state in ("waiting", "starting")
    return "loading" if is_pending and is_loading else state


def _state(word: str) -> str:
    return Styled(word, _STATES.get(word, ""))


def what(program: Program | None) -> str:
    """The command, image, unit, members or address of a program, in a few words."""
    from muster_protocol.programs.pools import is_pool, is_pool_queue

    if program is None:
        return "(removed)"
    task = program.task
    if is_pool(task) or is_pool_queue(task):
        return "pool" if is_pool(task) else "queue of a pool"
    text = _workload_text(task)
    return text if task.second_address else _short(text, VALUE_SHOWN)


def _workload_text(task: Task) -> str:
    match workload_of(task):
        case Command():
            return shlex.join(task.command)
        case Ingress():
            return " at ".join(filter(None, (*task.command, " and ".join(task.addresses))))
        case Container(image=image):
            return shlex.join((image, *task.command))
        case Unit(name):
            return name
        case Agent(code):
            return f"agent {code.module}"
        case Group():
            return ", ".join(task.member_names)
        case Address():
            return " and ".join(task.addresses)


def _short(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: length - 1]}…"


def _note(row: ProgramRow, instance: InstanceRow) -> str:
    """The GPUs of an instance, why it does not run, its next run, and how it ended last."""
    notes = [_reworded(instance)]
    notes += [f"{each.name} has failed" for each in instance.members if each.state == "failed"]
    notes += [f"{x.name} is {x.state}" for x in instance.members if x.role and x.state != "failed"]
    if instance.gpus:
        from muster_protocol.scheduler.gpus import format_gpus

        notes.insert(0, f"has {format_gpus(instance.gpus)}")
    if row.next_wall is not None:
        notes.append(f"next run {moment(row.next_wall)}")
    elif row.program is not None and row.program.is_paused:
        notes.append(f"its schedule is held: muster resume {row.name}")
    if instance.ended is not None and not instance.node:
        # If a user stopped the program, its exit code is no news.
        how = "ended" if instance.state == "stopped" else end(instance.ended)
        notes.append(
            f"{how} on {instance.ended.node} {age(max(0.0, time.time() - instance.ended.wall))}"
        )
    return "; ".join(filter(None, notes))


def _reworded(instance: InstanceRow) -> str:
    """The note of an instance. Progress reads as such, whatever release has written it."""
    if not instance.note:
        return ""
    from muster_protocol.scheduler.progress_notes import reworded

    return reworded(instance.reason, pulling=instance.pulling)


def _rollout_note(row: ProgramRow) -> str:
    """A trial, a failed rollout or a rollback. The notes of its instances say enough about a
    program's first version, and about a restart."""
    rollout = row.rollout
    if rollout is None or not rollout.is_new or row.program is None or not row.program.is_wanted:
        return ""
    version = f"version {rollout.number}"
    if rollout.state == "trial":
        gate = "; it gets its address and name once it is healthy" if rollout.is_gated else ""
        return f"{version} is on trial{gate}"
    parts = [f"{version} has failed: {rollout.why}", rollout.note]
    if rollout.state == "rolled-back":
        parts.insert(1, f"it was rolled back to version {rollout.good}")
    elif rollout.state != "failed":
        return ""
    elif rollout.good not in (0, rollout.number):
        parts.append(way_back(row.name, row.program, rollout.number, rollout.good))
    return "; ".join(filter(None, parts))


def rollback_command(name: str, number: int, good: int) -> str:
    """The command that leaves a failed version. Without `--to`, it only goes to lower numbers."""
    return f"muster rollback {name}" + (f" --to {good}" if good > number else "")


def way_back(name: str, program: Program | None, number: int, good: int) -> str:
    """The hint for a failed version."""
    from muster_protocol.programs.removal import rollback_warning

    command = rollback_command(name, number, good)
    return f"{command} returns to version {good}{rollback_warning(program)}"


def end(ended: EndedRow) -> str:
    """How an instance ended: `exit code 1`, `killed by signal 9`, or why if it has no exit code."""
    code = ended.code
    if code is None:
        return ended.why
    how = f"exit code {code}" if code >= 0 else f"killed by signal {-code}"
    return f"{how} ({ended.why})" if ended.why else how


def moment(wall: float) -> str:
    """Local date and time, to the minute, with the zone."""
    return time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(wall))


def nodes(row: ProgramRow) -> str:
    """The hosts on which a program runs."""
    return ", ".join(instance.node for instance in row.copies if instance.state == "running")


def up(result: ProgramsResult) -> list[Block]:
    """Where a program runs."""
    (row,) = result.programs
    return _up(row)


def applied(running: list[ProgramRow], jobs: list[str], removed: list[str]) -> list[Block]:
    """The verdict of `muster apply`."""
    lines = [line for row in running for line in _up(row)]
    if len(running) > VERDICTS_SHOWN:
        count = sum(not instance.node for row in running for instance in row.copies)
        rest = f"; instances that wait for a host: {count}" if count else ""
        lines = [Styled(f"{len(running)} programs run{rest}: muster ps shows where", "good")]
    for names, verb in ((jobs, "jobs declared"), (removed, "removed")):
        if names:
            lines.append(f"{verb}: {len(names) if names[VERDICTS_SHOWN:] else ', '.join(names)}")
    return lines


def _up(row: ProgramRow) -> list[Block]:
    hosts = nodes(row)
    notes = [
        f"instance {_slot(row, instance)} waits: {_reworded(instance)}"
        for instance in row.copies
        if not instance.node
    ]
    is_only_address = row.program is not None and is_address(row.program.task)
    verb = "are" if row.program is not None and row.program.task.second_address else "is"
    subject = f"{what(row.program)} {verb}" if is_only_address else f"{row.name} runs"
    text = f"{subject} on {hosts}"
    return [Styled(text, "good"), *notes, *_unpinned(row.program), *_unchecked(row)]


def _unchecked(row: ProgramRow) -> list[str]:
    from muster_protocol.programs.rollouts import UNCHECKED

    wants_rollback = row.program is not None and row.program.on_failure == "rollback"
    if wants_rollback and any(instance.lacks_check for instance in row.copies):
        return [Styled(f"no image of {row.name} has a HEALTHCHECK, {UNCHECKED}", "warn")]
    return []


def _unpinned(program: Program | None) -> list[str]:
    from muster_protocol.programs.images import containers, is_pullable_tag

    return [
        f"{image} is not pinned to a digest: each host runs what it has under this tag, which may "
        "be out of date; --pull gets the registry's image, or says why it cannot"
        for image, each in (containers(program.task) if program is not None else {}).items()
        if is_pullable_tag(image) and not (each.digest or each.resolve)
    ]


def where(result: ProgramsResult) -> list[Block]:
    """The nodes that run a program, with their addresses."""
    return [
        f"{instance.node}  {instance.address}"
        for row in result.programs
        for instance in row.copies
        if instance.node
    ]


def where_addresses(result: ProgramsResult) -> list[Block]:
    """The addresses of the hosts that run a program, one on each line, for scripts."""
    return [instance.address for row in result.programs for instance in row.copies if instance.node]


COULD_RUN: Final = "it could run here"
NO_CAPACITY: Final = "it lacks the memory: only if no other host can run it"


def explain(result: ExplainResult) -> list[Block]:
    """Every host with its score, or why it is excluded."""
    row = result.program
    hosts = {instance.node for instance in row.copies if instance.node}
    rows = []
    for choice in result.choices:
        score = f"{choice.score:.2f}"
        if choice.name in hosts:
            rows.append([choice.name, score, "it runs here"])
        elif choice.why_not:
            rows.append([choice.name, "-", choice.why_not])
        else:
            rows.append([choice.name, score, COULD_RUN if choice.has_room else NO_CAPACITY])
    notes = [_note(row, instance) for instance in row.copies]
    # The note of a refused instance says the same.
    if not any(instance.is_refused for instance in row.copies):
        notes.append(result.note)
    lines = [
        f"{row.name} is {_shown_state(row.state, row.copies)}: {what(row.program)}",
        *dict.fromkeys(filter(None, [*notes, _rollout_note(row), _grants(row.program)])),
        *(f"failover from {name}: {each.text}" for name, each in sorted(result.failover.items())),
    ]
    table = Table(["NODE", "SCORE", "WHY"], rows, right=("SCORE",))
    return [*lines, "", table] if rows else [*lines, "no host runs programs"]


def put(result: PutResult) -> list[Block]:
    """The changes of one declaration."""
    return [f"{result.name}: {result.outcome}{_changes(result)}"]


def planned(result: ApplyResult) -> list[Block]:
    """The changes that a file will make."""
    same = [step.name for step in result.programs if step.outcome == "unchanged"]
    return [
        *(line for step in result.programs if step.name not in same for line in _step(step)),
        *(f"remove {name}" for name in result.removed),
        *([f"unchanged: {', '.join(same)}"] if same else []),
        *([f"not in the file, and kept: {', '.join(result.kept)}"] if result.kept else []),
    ]


def _step(step: PutResult) -> list[str]:
    """The changes of one program. A daemon of an earlier release names only the fields."""
    from muster.scheduler.commands.differences import differences
    from muster.scheduler.commands.notices import notice_lines

    if step.outcome == "created" and step.after is not None:
        return [f"create {step.name}: {_outline(step.after)}"]
    if not step.changes:
        return [f"{'create' if step.outcome == 'created' else 'start'} {step.name}"]
    lines = differences(step.before, step.after, step.changes) if step.before and step.after else []
    if not lines:
        return [f"change {step.name}{_changes(step)}"]
    head = f"change {step.name}{_restarts(step)}:"
    notice = notice_lines(step.notice, step.after) if step.notice and step.after else []
    return [head, *(f"  {line}" for line in (*lines, *notice))]


def _restarts(result: PutResult) -> str:
    if result.members:
        return f" (this affects only {', '.join(result.members)})"
    return " (it restarts)" if result.restarts else ""


def _outline(program: Program) -> str:
    """What a new program runs, with its volume and its address."""
    task = program.task
    members = [what(replace(program, task=member)) for member in task.members]
    parts = [", ".join(members) or what(program)]
    if task.data:
        parts.append(f"data in {', '.join(task.volume)}")
    if task.address and not isinstance(workload_of(task), Address | Ingress):
        parts.append(f"address {task.address}")
    if task.may:
        parts.append(f"may {', '.join(task.may)}")
    return "; ".join(parts)


def _grants(program: Program | None) -> str:
    may = program.task.may if program is not None else ()
    return f"its rights in the cluster: {', '.join(may)}" if may else ""


def _changes(result: PutResult) -> str:
    from muster_protocol.programs.options import option_of

    if not result.changes:
        return ""
    options = dict.fromkeys(map(option_of, result.changes))
    return f": {', '.join(options)}{_restarts(result)}"


def log_line(item: ProgramLogItem, *, has_dates: bool = False) -> list[Block]:
    """A line with its time, host, key and call. `has_dates`: with its date, unless it is today."""
    from muster_protocol.agents.traces import label

    then = time.localtime(item.wall)
    is_dated = has_dates and then[:3] != time.localtime()[:3]
    when = time.strftime("%Y-%m-%d %H:%M:%S" if is_dated else "%H:%M:%S", then)
    where = f"{item.node} {item.program}" if item.program and item.epoch else item.node
    line = f"{when} {where}  {label(item.key, item.trace_id)}{item.text.expandtabs(8)}"
    return [Styled(line, "dim") if item.is_note else line]


def log_text(terminal: Terminal) -> Callable[[ProgramLogItem], list[Block]]:
    """A view of what the program wrote. Only a terminal gets it without control characters. The
    names of hosts that do not answer go to standard error."""

    def view(item: ProgramLogItem) -> list[Block]:
        if item.is_note:
            terminal.note(f"{item.node}: {item.text}")
            return []
        if terminal.is_terminal:
            return [item.text.expandtabs(8)]
        terminal.write_data(f"{item.text}\n")
        return []

    return view
