"""The `async` actions of one agent that are in flight.

An action counts from the event that asks for it, also while it still waits for a save. A turn
holds the `TurnLock` for that time.

Each action takes a slot of its *slot group*. An inference action is a group of its own, with its
name. All other `async` actions share the group "". With batching, a call takes a slot for each
of its items, up to half a batch: it uses up its timeout while the items ahead of it run.
A call of an inference action also takes `SharedSlots`, as the calls of other keys do.
"""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable, Iterable

from muster.agents.process.shared_slots import InferenceSlots, SharedSlots
from muster.agents.process.turn_lock import TurnLock
from muster.runtime.agent import Agent
from muster.runtime.directives import ActionFailed, ActionSucceeded, RequestId, RunAction
from muster_protocol.agents.link import CallOutcome
from muster_protocol.errors import UsageError


class InFlightActions:
    """Counts all actions in flight, and knows the ids of the planned ones among them."""

    def __init__(self, agent: Agent, turn: TurnLock) -> None:
        self._agent = agent
        self._turn = turn
        self._started = Counter[str]()
        self._ended = Counter[str]()
        """How many of each slot group have ended so far. Deferred callers see progress in it."""
        self._further_slots: dict[str, dict[RequestId | str, int]] = {}
        """For each batched action, the slots that its calls take beyond their first one."""
        self._shared_taken: dict[RequestId | None, tuple[str, int]] = {}
        """For each call of an inference action, its slot group and its `SharedSlots`."""
        self.inference_slots = InferenceSlots()
        self._planned_ids: set[str] = set()
        self.kept_slots: Callable[[str], int] = lambda _: 0
        """How many further slots of a group the threads of cancelled actions keep."""

    def __contains__(self, planned_id: object) -> bool:
        return planned_id in self._planned_ids

    @property
    def has_planned(self) -> bool:
        """Whether a planned action is in flight."""
        return bool(self._planned_ids)

    @property
    def has_turn(self) -> bool:
        """Whether a turn is in flight."""
        return bool(self._turn.action)

    def group_of(self, action: str) -> str | None:
        """The slot group of an action; None if it needs no slot."""
        try:
            declared = self._agent.action(action)
        except UsageError:  # running it reports that
            return None
        return declared.slot_group if declared.is_effectful else None

    def free_slots(self, group: str) -> int:
        """How many more actions of this slot group may start."""
        slots = self._agent.action(group).own_slots if group else self._agent.async_actions_max
        if further := self._further_slots.get(group):
            slots -= sum(further.values())
        return slots - self._started[group] + self._ended[group] - self.kept_slots(group)

    def shared(self, group: str) -> SharedSlots | None:
        """The slots that this group shares with other agents, if it is an inference action."""
        return self.inference_slots.of(self._agent.action(group)) if group else None

    def deferral(self, group: str) -> CallOutcome:
        """The reply to a call that has got no slot of this group."""
        agent = self._agent
        reason = f"agent {agent.name} already runs {agent.async_actions_max} actions"
        ended, kept = self._ended[group], self.kept_slots(group)
        if (shared := self.shared(group)) is not None:
            reason = f"all threads of {agent.name} {group} are busy"
            ended, kept = shared.ended, kept + shared.kept_runs()
        if kept:
            reason += ", including a cancelled one whose thread has not ended"
        return CallOutcome(ended, "busy", reason, is_forgotten=True)

    def count_start(self, run: RunAction) -> None:
        """An event has asked for an action."""
        group = self.group_of(run.action) or ""
        self._started[group] += 1
        if (shared := self.shared(group)) is not None:
            if (slots := self._agent.action(group).slots_for(run.params)) > 1:
                self._further_slots.setdefault(group, {})[run.request or run.call_id] = slots - 1
            if run.request is not None:
                self._shared_taken[run.request] = group, slots
                shared.take(self, slots)
        if run.action in self._agent.exclusive_actions:
            self._turn.acquire(run)

    def count_end(self, ended: ActionSucceeded | ActionFailed) -> None:
        """The host has reported the end of an action."""
        group = self.group_of(ended.action) or ""
        self._ended[group] += 1
        if (shared := self.shared(group)) is not None:
            shared.ended += 1
        self._release(ended)

    def _release(self, run: RunAction | ActionSucceeded | ActionFailed) -> None:
        self._turn.release(run.action)
        if further := self._further_slots.get(run.action):
            further.pop(run.request or run.call_id, None)
        if run.request in self._shared_taken:
            self._release_shared(run.request)

    def _release_shared(self, request: RequestId | None) -> None:
        group, slots = self._shared_taken.pop(request)
        kept = functools.partial(self.kept_slots, group)
        shared = self.inference_slots.of(self._agent.action(group))
        shared.release(self, slots, name=self._agent.name, kept=kept)

    def close(self) -> None:
        """The agent has ended, and will not hear of the end of its actions."""
        for request in list(self._shared_taken):
            self._release_shared(request)

    def track(self, planned_ids: Iterable[str]) -> None:
        """These planned actions are in flight now."""
        self._planned_ids.update(planned_ids)

    def untrack(self, call_id: str) -> None:
        """The action with this id has ended, whether it was planned or not."""
        self._planned_ids.discard(call_id)

    def cancel(self, run: RunAction) -> None:
        """This action never starts: the save for which it waited was refused."""
        self.untrack(run.call_id)
        self._release(run)
        self._started[self.group_of(run.action) or ""] -= 1
