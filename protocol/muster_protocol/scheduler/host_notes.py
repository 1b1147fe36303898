"""Notes for `muster ps` about hosts: that an instance would find none when it next needs one, and
which ones pull its image."""

from __future__ import annotations

from collections.abc import Mapping

from muster_protocol.programs.exchange import PULLING
from muster_protocol.programs.schedule import NOT_DUE
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.instances import may_move
from muster_protocol.scheduler.placement import explained
from muster_protocol.scheduler.stored import InstanceKey, StoredPrograms


def no_host_notes(
    stored: StoredPrograms, hosts: Hosts, decided: Mapping[InstanceKey, str]
) -> dict[InstanceKey, str]:
    """For each schedule that no host would run if its next run were due: why not. `decided`: the
    notes of the newest decision."""
    notes = {}
    for instance, note in decided.items():
        entry = stored.programs.get(instance[0])
        if note == NOT_DUE and entry is not None and not entry.record.everywhere:
            unwanted = hosts.unwanted(entry.record)
            if unwanted is not None:
                notes[instance] = explained("no host can run it", unwanted)
    return notes


def no_other_host_notes(stored: StoredPrograms, hosts: Hosts) -> dict[InstanceKey, str]:
    """For each running service that no other host could take over if its own died: why not."""
    notes = {}
    for instance, place in stored.places.items():
        entry = stored.programs.get(instance[0])
        if not place.record.session or entry is None or not entry.record.is_wanted:
            continue  # the instance does not run, or should not
        if entry.record.task.once or not may_move(entry.record):
            continue  # its user does not expect another host to take over
        unwanted = hosts.unwanted(entry.record, but=place.record.node)
        if unwanted is not None:
            notes[instance] = explained("no other host can run it", unwanted)
    return notes


def pulling_hosts(
    stored: StoredPrograms, hosts: Hosts, decided: Mapping[InstanceKey, str]
) -> dict[str, tuple[str, ...]]:
    """For each program that waits for its image: the names of the hosts that pull it."""
    waiting = dict.fromkeys(name for (name, _), note in decided.items() if note == PULLING)
    pulling = {}
    for name in waiting:
        if (entry := stored.programs.get(name)) is not None:
            choices = hosts.evaluate(name, entry.record)
            pulling[name] = tuple(sorted(each.name for each in choices if each.why_not == PULLING))
    return pulling
