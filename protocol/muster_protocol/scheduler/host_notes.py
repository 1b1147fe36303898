"""Notes for `muster ps` about hosts: that an instance would find none when it next needs one, and
which ones pull its image."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from muster_protocol.programs.artifacts import needs_preparation
from muster_protocol.programs.loading import INSTALLING
from muster_protocol.programs.reasons import FAILED_BUILDS, Code, Plain, Reason, code_of, with_text
from muster_protocol.programs.records import Program
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.instances import may_move
from muster_protocol.scheduler.placement import Choice, explained, reasons
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms
from muster_protocol.scheduler.worker_sessions import ReportedWorker


def no_host_notes(
    stored: StoredPrograms, hosts: Hosts, decided: Mapping[InstanceKey, Reason]
) -> dict[InstanceKey, Reason]:
    """For each schedule that no host would run if its next run were due: why not. `decided`: the
    notes of the newest decision."""
    notes = {}
    for instance, note in decided.items():
        entry = stored.programs.get(instance[0])
        if code_of(note) is Code.NOT_DUE and entry is not None and not entry.record.everywhere:
            unwanted = hosts.unwanted(entry.record)
            if unwanted is not None:
                notes[instance] = explained(say(Code.NO_HOST), unwanted)
    return notes


def no_other_host_notes(stored: StoredPrograms, hosts: Hosts) -> dict[InstanceKey, Reason]:
    """For each running service that no other host could take over if its own died: why not."""
    notes = {}
    for instance, allocation in stored.allocations.items():
        entry = stored.programs.get(instance[0])
        if not allocation.record.session or entry is None or not entry.record.is_wanted:
            continue  # the instance does not run, or should not
        if entry.record.task.once or not may_move(entry.record):
            continue  # its user does not expect another host to take over
        unwanted = hosts.unwanted(entry.record, but=allocation.record.node, name=instance[0])
        if unwanted is not None:
            notes[instance] = explained(say(Code.NO_OTHER_HOST), unwanted)
    return notes


def no_spare_notes(
    stored: StoredPrograms, hosts: Hosts, workers: Collection[ReportedWorker]
) -> dict[InstanceKey, Reason]:
    """For each running service with `deps` or blobs: why none of the hosts that could take over
    has them. Nothing while one of them has not answered."""
    notes: dict[InstanceKey, Reason] = {}
    for name, entry in stored.programs.items():
        program = entry.record
        if not needs_preparation(program.task) or program.task.once or program.everywhere:
            continue
        held = {key: each.record for key, each in stored.allocations.items() if key[0] == name}
        held = {key: allocation for key, allocation in held.items() if allocation.session}
        busy = {allocation.node for allocation in held.values()}
        if program.keyed and len(busy) > 1:
            continue  # its hosts take over from each other
        spare = hosts.answers(name, program).keys() - busy
        choices = [
            Choice(each.node, hosts.name(each.node), _why_unbuilt(each, name, program), 0.0)
            for each in workers
            if each.node in spare
        ]
        if choices and all(choice.why_not for choice in choices):
            note = say(Code.NO_SPARE, hosts=reasons(choices))
            is_building = any(code_of(each.why_not) is Code.BUILDING for each in choices)
            notes |= dict.fromkeys(
                held, Plain(note.text) if is_building else note
            )  # no warning yet
    return notes


def _why_unbuilt(worker: ReportedWorker, name: str, program: Program) -> Reason:
    version = program.version
    fit = worker.answers.builds.get((name, version)) or worker.answers.of.get((name, version))
    if fit is None:
        return ""
    if code_of(fit.reason) is Code.BUILDING:
        return with_text(fit.reason, "preparing its files" if program.task.blobs else INSTALLING)
    return Plain(fit.why_not if fit.only_build or code_of(fit.reason) in FAILED_BUILDS else "")


def pulling_hosts(
    stored: StoredPrograms, hosts: Hosts, decided: Mapping[InstanceKey, Reason]
) -> dict[str, tuple[str, ...]]:
    """For each program that waits for its image: the names of the hosts that pull it."""
    waiting = [name for (name, _), note in decided.items() if code_of(note) is Code.PULLING]
    pulling = {}
    for name in dict.fromkeys(waiting):
        if (entry := stored.programs.get(name)) is not None:
            choices = hosts.evaluate(name, entry.record)
            names = (each.name for each in choices if code_of(each.why_not) is Code.PULLING)
            pulling[name] = tuple(sorted(names))
    return pulling
