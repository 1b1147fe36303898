"""Checks whether this host can run an agent, by importing it in a trial process.

An import may take minutes, so it runs in a task of its own, and each `CheckProgram` gets its
present state (`muster_protocol.programs.loading`). A process that fails the check ends at once: it
may hold half a model.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import trio

from muster.base.world import Clock
from muster.worker.instances import CannotStart
from muster.worker.python.agent_processes import AgentProcesses
from muster_protocol.programs import loading
from muster_protocol.programs.exchange import CheckProgram
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.wording import say

REPLY_TIMEOUT_S: Final = 1.0
"""After this time without a verdict, the reply is `loading`."""

RETRY_INTERVAL_S: Final = 30.0
"""A failed check is repeated after this time: somebody may have installed the missing package."""

REQUESTED_RETRY_INTERVAL_S: Final = 3.0
"""A failed check is repeated after this time if a user asks, as `muster run` does at once."""


class Attempt:
    """One import of one version of an agent."""

    def __init__(self, *, now: float, why_not: str = "") -> None:
        self.began = now
        self.ended = now
        self.why_not = why_not
        """The verdict. Until there is one: that of the last attempt, if this one repeats it."""
        self.is_blocked = False
        """It has failed beside an earlier version, and is retried when that has ended."""
        self.is_done = trio.Event()
        self.scope = trio.CancelScope()


class AgentChecks:
    """Answers `CheckProgram` for agents."""

    def __init__(self, agents: AgentProcesses, clock: Clock) -> None:
        self._agents = agents
        self._clock = clock
        self._attempts: dict[tuple[str, int], Attempt] = {}
        """Those that are under way or have failed, by program and version."""
        self._asked: dict[tuple[str, int], float] = {}
        """The newest `CheckProgram.asked` of each."""
        self._nursery: trio.Nursery

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the imports, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            await trio.sleep_forever()

    def keep(self, versions: Mapping[str, int]) -> None:
        """Carry out `KeepAgents`."""
        for name, version in list(self._attempts):
            if versions.get(name) != version:
                self._attempts.pop((name, version)).scope.cancel()
        self._asked = {key: asked for key, asked in self._asked.items() if key in self._attempts}
        self._agents.keep(versions)

    async def check(self, check: CheckProgram) -> Reason:
        """Why this host cannot run an agent, or not yet; "" if it can."""
        attempt = self._attempt(check)
        with self._clock.move_on_after(
            REPLY_TIMEOUT_S if check.may_load else loading.EARLIER_LIMIT_S
        ):
            await attempt.is_done.wait()
            if not attempt.why_not:  # the next check reads the saved state again
                self._attempts.pop((check.name, check.version), None)
            return Plain(attempt.why_not)
        if attempt.is_blocked:
            return say(Code.LOAD_BLOCKED)
        if attempt.why_not:
            return Plain(attempt.why_not)
        if not check.may_load:
            return say(Code.LOAD_TOO_SLOW, limit_s=loading.EARLIER_LIMIT_S)
        return loading.loading(self._clock.now() - attempt.began)

    def _attempt(self, check: CheckProgram) -> Attempt:
        """The attempt that answers this check. It begins now if there is none, or only an old
        failure."""
        key = (check.name, check.version)
        now = self._clock.now()
        is_requested = check.asked not in (0.0, self._asked.get(key))
        self._asked[key] = check.asked
        last = self._attempts.get(key)
        if last is not None:
            is_old = now - last.ended >= (
                REQUESTED_RETRY_INTERVAL_S if is_requested else RETRY_INTERVAL_S
            )
            if not (last.is_done.is_set() and is_old):
                return last
        # An agent that keeps failing should not look as if it were about to start.
        reason = last.why_not if last is not None and not is_requested else ""
        attempt = Attempt(now=now, why_not=reason)
        self._attempts[key] = attempt
        self._nursery.start_soon(self._run_attempt, check, attempt)
        return attempt

    async def _run_attempt(self, check: CheckProgram, attempt: Attempt) -> None:
        with attempt.scope:
            reason = await self._load(check)
            earlier = self._agents.of_earlier_versions(check.name, check.version)
            if earlier and check.may_load and loading.is_contended(reason):
                attempt.is_blocked = True
                for process in earlier:
                    await process.has_ended.wait()
                attempt.is_blocked = False
                attempt.began = self._clock.now()
                attempt.why_not = ""
                reason = await self._load(check)
            attempt.why_not = reason
            attempt.ended = self._clock.now()
            attempt.is_done.set()

    async def _load(self, check: CheckProgram) -> str:
        try:
            return await self._agents.check(check)
        except CannotStart as error:
            return str(error)
