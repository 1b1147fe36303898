"""What a backup of the store has for its users, and what may run again after it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from muster.store.commands.tally import Tally
    from muster.store.disk.backups import Backup
    from muster_protocol.programs.records import Program
    from muster_protocol.programs.rollouts import Rollout
    from muster_protocol.scheduler.stored import StoredPrograms
    from muster_protocol.store.registry import Registry

NAMES_MAX: Final = 10
"""Names in one line of output."""


class Contents(msgspec.Struct, frozen=True, kw_only=True):
    """`agents`: how many have a saved state. `queued`: the unfinished jobs of each queue.
    `planned`: the planned actions of each program's agents. `jobs`: the programs that run once and
    had not ended. `schedules`: those that run at their times. `sealed`: those with secret files.
    `rollouts`: those whose newest version was on trial, or had failed. `loss_revision`: when the
    cluster last gave up agents that it could not name; 0 if it never has."""

    keys: int
    programs: list[str] = []
    agents: int = 0
    queued: dict[str, int] = {}
    planned: dict[str, int] = {}
    jobs: list[str] = []
    schedules: list[str] = []
    sealed: list[str] = []
    rollouts: list[str] = []
    loss_revision: int = 0

    def summary(self, *more: str) -> str:
        """Such as "3 keys, 2 programs, 1 agent, 0 queued jobs". `more`: further counts."""
        counts = {
            "key": self.keys,
            "program": len(self.programs),
            "agent": self.agents,
            "queued job": sum(self.queued.values()),
        }
        text = ", ".join([*(counted(number, word) for word, number in counts.items()), *more])
        return f"{text}; unfinished rollouts: {listed(self.rollouts)}" if self.rollouts else text

    def repeats(self) -> list[str]:
        """A line for each kind of work that a restored cluster may do a second time."""
        kinds = {
            "queued jobs": [f"{name} ({number})" for name, number in self.queued.items()],
            "planned actions, also those without retries": [
                f"{name} ({number})" for name, number in self.planned.items()
            ],
            "jobs that had not ended": self.jobs,
            "the newest run of a schedule": self.schedules,
        }
        return [f"may run again: {kind}: {listed(names)}" for kind, names in kinds.items() if names]


def counted(number: int, word: str) -> str:
    """Such as "1 key" and "2 keys"."""
    return f"1 {word}" if number == 1 else f"{number:,} {word}s"


def listed(names: list[str]) -> str:
    """The first names, and how many more there are."""
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more


def programs_of(state: Registry) -> dict[str, Program]:
    """All declarations, by name."""
    from muster_protocol.scheduler.stored import StoredReader

    stored = StoredReader().read(state.read, "")
    return {name: entry.record for name, entry in stored.programs.items()}


def unfinished_rollouts(stored: StoredPrograms) -> dict[str, Rollout]:
    """The rollouts of changes that are on trial or have failed, by program."""
    from muster_protocol.scheduler.trials import rollouts_of

    return {
        name: each for name, each in rollouts_of(stored).items() if each.is_open and each.is_change
    }


def outline_of(backup: Backup, tally: Tally | None = None) -> tuple[Registry, Contents]:
    """The cluster's own records in a backup, and the count of all that it has. Users' keys and
    agents' data are not kept in memory. `tally`: has counted the backup while it was written.

    Errors: StorageCorrupt, ReleaseTooOld, OSError.
    """
    from muster.store.commands.tally import Tally
    from muster.store.disaster_recovery import state_of

    if tally is None:
        tally = Tally()
        for _ in tally.counting(backup.slices):
            pass
    records = state_of(msgspec.structs.replace(backup, slices=tally.rest))
    return records, _contents(records, tally)


def _contents(state: Registry, tally: Tally) -> Contents:
    from muster_protocol.programs.agent_names import program_of_key
    from muster_protocol.programs.records import SECRETS
    from muster_protocol.scheduler.stored import StoredReader, items
    from muster_protocol.store.losses import UNNAMED_LOSS

    loss = state.entry(UNNAMED_LOSS)
    stored = StoredReader().read(state.read, "")
    programs = programs_of(state)
    ended = {
        name
        for (name, _), entry in stored.allocations.items()
        if entry.record.ended is not None
        and not (entry.record.session or entry.record.ended.was_interrupted)
        and name in programs
        and entry.record.version == programs[name].version
    }
    once = {
        name: program
        for name, program in programs.items()
        if program.is_wanted and program.task.once
    }
    sealed = (program_of_key(item.key.removeprefix(SECRETS)) for item in items(state.read, SECRETS))
    return Contents(
        keys=tally.keys,
        programs=list(programs),
        agents=tally.agents,
        queued=dict(tally.queued),
        planned=dict(+tally.planned),
        jobs=[
            name for name, program in once.items() if not (program.has_schedule or name in ended)
        ],
        schedules=[
            name for name, program in once.items() if program.has_schedule and not program.is_paused
        ],
        sealed=[name for name in dict.fromkeys(sealed) if name in programs],
        rollouts=list(unfinished_rollouts(stored)),
        loss_revision=loss.revision if loss else 0,
    )
