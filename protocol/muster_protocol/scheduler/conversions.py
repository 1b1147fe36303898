"""Carries out a conversion of the ingress. `programs.conversions` has the record.

Each step follows from the records, so a new leader goes on with it:

1. Stop the programs that are no longer wanted, and wait until they have freed ports and address.
2. Declare the fronts, and wait until a host takes one. The single ingress serves meanwhile.
3. Declare the other programs.
4. Once all of them have passed a trial, remove the stopped ones, and the record.

After a failure, the first step is the same, and then the earlier declarations return all at once.
Programs are removed last, because their secret files go with them. If a user changes, stops or
removes one of the programs, the conversion ends where it is.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from types import MappingProxyType
from typing import Final

from msgspec.structs import replace

from muster_protocol.programs import ingress
from muster_protocol.programs.conversions import CONVERSION, PARTS, Conversion, numbers_of, parts_of
from muster_protocol.programs.records import PROGRAMS, Program, StoredRecord, record_bytes
from muster_protocol.programs.rollouts import HEALTHY_TIMEOUT_S, Failure, Rollout
from muster_protocol.programs.stored_tasks import StoredTask
from muster_protocol.scheduler.changes import PlannedChange
from muster_protocol.scheduler.decision import Decision
from muster_protocol.scheduler.placement import NAMED_MAX, awaited_hosts
from muster_protocol.scheduler.trials import Trial
from muster_protocol.store.commands import Condition, Delete, Put, Transaction
from muster_protocol.store.deletions import TASKS

REFUSAL_TIMEOUT_S: Final = 10.0
"""How long all hosts refuse a program until the conversion has failed. They repeat their checks
only every few seconds, so a refusal may date from before the last step."""

START_TIMEOUT_S: Final = HEALTHY_TIMEOUT_S + 60.0
"""How long a step may wait for anything else. A health check fails sooner, and says more."""


class Conversions:
    """The conversion that one leader follows, in one term."""

    def __init__(self) -> None:
        self._since: dict[tuple[int, str], float] = {}
        """When a wait began, by the record's revision, and the name of a refused program or ""."""

    def decide(self, decision: Decision) -> list[PlannedChange]:
        """The next step. Call this after `Plan.make`."""
        entry = decision.stored.conversion
        if entry is None or decision.stored.is_held:
            return []
        step = _Step(decision, entry)
        conversion = entry.record
        if numbers_of(step.parts) != conversion.numbers:
            return [step.change(None)]
        if not conversion.wanted:
            return []
        if running := [name for name in step.surplus if step.parts[name].is_wanted]:
            stopped = {name: replace(step.parts[name], is_wanted=False) for name in running}
            return [step.change(conversion, stopped)]
        if step.is_surplus_running():
            return []
        if conversion.failure is not None:
            over = replace(conversion, wanted={}, earlier={})
            return [step.change(over, step.due, removed=step.surplus)]
        if ingress.FRONT in step.due:
            return [step.change(conversion, {ingress.FRONT: step.due[ingress.FRONT]})]
        if step.due and (ingress.FRONT not in conversion.wanted or step.has_host_for_front()):
            return [step.change(conversion, step.due)]
        return self._judge(step)

    def _judge(self, step: _Step) -> list[PlannedChange]:
        """Fail if an instance does, or if the first program that has not passed takes too long."""
        decision = step.decision
        trials = [step.trial(x) for x in PARTS if x in step.target and x not in step.due]
        for trial in trials:
            for failure in (each for each, _ in trial.failures() if each.epoch):
                where = decision.hosts.name(failure.node)
                return [step.fail(trial, failure, f"has failed on {where}: {failure.why}")]
        awaited = next((each for each in trials if not each.has_passed()), None)
        if awaited is None:
            return [step.change(None, removed=step.surplus)]
        revision = step.entry.revision
        timeouts = {(revision, ""): START_TIMEOUT_S}
        is_refused = all(each in decision.refused for each in awaited.instances)
        if is_refused and not awaited_hosts(awaited.program, decision.starting):
            timeouts[revision, awaited.name] = REFUSAL_TIMEOUT_S
        self._since = {key: self._since.get(key, decision.now) for key in timeouts}
        if all(decision.now - self._since[key] < each for key, each in timeouts.items()):
            return []
        notes = (str(decision.notes[each]) for each in awaited.instances if each in decision.notes)
        reason = "; ".join(list(notes)[:NAMED_MAX]) or "no host runs it"
        failure = Failure(number=awaited.program.number, why=reason, wall=decision.wall)
        return [step.fail(awaited, failure, f"does not start: {reason}")]


class _Step:
    """The conversion in one decision. `target`: the declarations to which it leads now. `due`:
    those of them that are not in force. `surplus`: the names of the other programs."""

    def __init__(self, decision: Decision, entry: StoredRecord[Conversion]) -> None:
        self.decision = decision
        self.entry = entry
        conversion = entry.record
        self.target = conversion.wanted if conversion.failure is None else conversion.earlier
        self._stored = {x: decision.stored.programs.get(x) for x in PARTS}
        programs = {name: each.record for name, each in self._stored.items() if each}
        # Another program that has taken one of the names counts as a user's change.
        self.parts = parts_of(programs) | {x: programs[x] for x in self.target if x in programs}
        self.surplus = [name for name in self.parts if name not in self.target]
        self.due = {
            name: self._declared(name)
            for name, number in numbers_of(self.target).items()
            if number != conversion.numbers.get(name)
        }

    def _declared(self, name: str) -> Program:
        program = self.target[name]
        version = self.parts[name].version + 1 if name in self.parts else program.version
        return replace(program, version=version, alike_since=0, declared_wall=self.decision.wall)

    def is_surplus_running(self) -> bool:
        return any(
            instance[0] in self.surplus and not self.decision.is_silent(instance)
            for instance, each in self.decision.stored.allocations.items()
            if each.record.session
        )

    def has_host_for_front(self) -> bool:
        """The host of the single ingress may refuse a front until that has stopped. So if there is
        no other host, the conversion has to try."""
        instances = self.trial(ingress.FRONT).instances
        single = self.decision.allocation((ingress.NAME, "0"))
        is_alone = bool(single.session) and instances == [(ingress.FRONT, single.node)]
        return is_alone or any(self.decision.allocation(each).session for each in instances)

    def trial(self, name: str) -> Trial:
        """An address has no rollout, but is judged by the same rules."""
        program = self.parts[name]
        untried = Rollout(version=program.version, number=program.number, state="untried")
        return Trial(self.decision, name, self.decision.rollouts.get(name, untried))

    def fail(self, trial: Trial, failure: Failure, what: str) -> PlannedChange:
        """Store a failure. Its signal is that of a rollback of the ingress."""
        conversion = self.entry.record
        number = conversion.wanted[ingress.NAME].number
        failure = replace(failure, number=number, why=f"{trial.name} {what}")
        returns_to = conversion.earlier[ingress.NAME].number
        signal = self.trial(ingress.NAME).signal(failure, returns_to=returns_to)
        failed = replace(conversion, failed_part=trial.name, failure=failure)
        return replace(self.change(failed), signals=(signal,))

    def change(
        self,
        conversion: Conversion | None,
        programs: Mapping[str, Program] = MappingProxyType({}),
        *,
        removed: Collection[str] = (),
    ) -> PlannedChange:
        """Store these records, unless somebody has changed one meanwhile. None deletes that of the
        conversion."""
        revisions = {PROGRAMS + x: each.revision if each else 0 for x, each in self._stored.items()}
        revisions[CONVERSION] = self.entry.revision
        conditions = tuple(Condition(key, "revision", "=", each) for key, each in revisions.items())
        changes: list[Put | Delete] = [
            Put(PROGRAMS + x, record_bytes(programs[x])) for x in programs
        ]
        for name in removed:
            removal = record_bytes(StoredTask(kind="removal"))
            changes += Delete(PROGRAMS + name), Put(TASKS + name, removal)
        if conversion is None:
            changes.append(Delete(CONVERSION))
        else:
            after = {x: each for x, each in {**self.parts, **programs}.items() if x not in removed}
            conversion = replace(conversion, numbers=numbers_of(after))
            changes.append(Put(CONVERSION, record_bytes(conversion)))
        return PlannedChange(Transaction(conditions, tuple(changes)))
