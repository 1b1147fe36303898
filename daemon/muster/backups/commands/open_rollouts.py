"""The rollouts that were unfinished when a backup was made, and what a restore does about them.

A restore starts all instances anew, and has only one copy of each volume. So a version that was
never healthy would replace the good instances that still served, and would migrate the snapshot
that was kept for its rollback. The restore returns to the good version instead, where that is safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from muster.scheduler.commands.program_views import UNFINISHED, way_back
from muster.store.commands.contents import unfinished_rollouts
from muster_protocol.programs import rollouts
from muster_protocol.programs.members import returning
from muster_protocol.programs.routes import with_lists_of
from muster_protocol.programs.workloads import is_agent
from muster_protocol.scheduler.stored import StoredReader

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster.store.commands.manifest import Manifest
    from muster_protocol.programs.records import Allocation, Program
    from muster_protocol.programs.rollouts import Rollout
    from muster_protocol.store.registry import Registry


class OpenRollout(msgspec.Struct, frozen=True):
    """`good`: the declaration to which the restore returns; None if the saved one stays. `note`:
    explains that to the user."""

    good: Program | None
    note: str


def predates_trial(context: Context, state: Registry, name: str) -> bool:
    """`VolumePart.predates_trial` of a volume that was just exported. `state`: the saved store."""
    saved = StoredReader().read(state.read, "").rollout(name)
    rows = context.client.programs.list(name).programs
    now = rows[0].rollout if rows else None
    if saved is None or saved.good is None or now is None or now.good != saved.good.number:
        return False
    has_started = any(each.version not in saved.good_versions for each in rows[0].copies)
    return now.state in UNFINISHED and (now.is_gated or not has_started)


def open_rollouts(state: Registry, manifest: Manifest) -> dict[str, OpenRollout]:
    """The unfinished rollouts of a backup, by program. `state`: its store."""
    stored = StoredReader().read(state.read, manifest.cluster)
    found = {}
    for name, rollout in unfinished_rollouts(stored).items():
        allocations = [
            entry.record for (each, _), entry in stored.allocations.items() if each == name
        ]
        program = stored.programs[name].record
        reason = _why_it_stays(name, program, rollout, allocations, manifest)
        good = None
        if rollout.good and not reason:
            good = returning(program, with_lists_of(program, rollout.good))
        how = "had failed" if rollout.state == "failed" else "was on trial"
        outcome = f"version {good.number} comes back" if good else f"it stays, because {reason}"
        found[name] = OpenRollout(good, f"{name}: version {rollout.number} {how}; {outcome}")
    return found


def _why_it_stays(
    name: str,
    program: Program,
    rollout: Rollout,
    allocations: Sequence[Allocation],
    manifest: Manifest,
) -> str:
    """Why the good version cannot come back; "" if it can."""
    good = rollout.good
    if good is None or good.number == program.number:
        return "no version that was healthy can come back"
    if not rollout.is_new:  # only options have changed
        return ""
    if is_agent(program.task):
        return f"it may have saved a state, which muster rollback {name} may discard"
    if program.task.volume:
        has_good_data = all(
            _has_good_data(name, rollout, allocation, manifest) for allocation in allocations
        )
        if has_good_data and good.task.volume == program.task.volume:
            return ""
        return "it may have migrated the volume in this backup, so it gets no automatic rollback"
    if program.on_failure == "rollback" or any(
        p.version in rollout.good_versions for p in allocations
    ):
        return ""
    return f"it had replaced all instances: {way_back(name, program, program.number, good.number)}"


def _has_good_data(name: str, rollout: Rollout, allocation: Allocation, manifest: Manifest) -> bool:
    """Whether only the good version has written the saved volume. That is saved after the store, so
    the new version may have got it in between."""
    volume = manifest.volumes.get(name)
    if volume is None or not rollouts.has_good_data(rollout, allocation, manifest.cluster):
        return False
    is_kept_snapshot = allocation.origin is not None and volume.wall <= allocation.origin.wall
    return volume.predates_trial or is_kept_snapshot
