"""Trials of a `muster.Variable`. The handle needs only an agent's `call`, so agents use it, too."""

from __future__ import annotations

from typing import Any, Protocol, SupportsFloat

from muster_protocol.errors import OutcomeUnknown, UsageError


class AsyncCallee(Protocol):
    """A handle to one agent."""

    async def call(self, action: str, /, **params: Any) -> Any: ...


class AsyncTrial:
    """One use of a value, whose result the variable would like to know. `ask` returns it."""

    def __init__(self, variable: AsyncVariableCalls, trial_id: str, value: Any) -> None:
        self._variable = variable
        self.id = trial_id
        """A short string that is safe in a URL. With it, any program can report the result later.
        """
        self.value = value
        """The value to use."""

    def __repr__(self) -> str:
        return f"Trial(id={self.id!r}, value={self.value!r})"

    async def tell(self, result: SupportsFloat) -> bool:
        """Report the result: a number, or a boolean for success. This is the variable's `tell`."""
        return await self._variable.tell(self.id, result)


class AsyncVariableCalls:
    """A handle to a `muster.Variable`, as `cluster.variable(name)` returns it."""

    def __init__(self, agent: AsyncCallee) -> None:
        self._agent = agent

    @property
    def value(self) -> Any:
        """Only a client's handle follows the current value. Errors: UsageError in an action."""
        raise UsageError("only a client can read a variable's `value`: an action awaits best()")

    async def ask(self) -> AsyncTrial:
        """Begin a trial: use its `value`, and report the result with its `tell`.

            trial = await cluster.variable("knobs").ask()
            await trial.tell(is_correct(answer(trial.value)))

        A trial that never gets a result does no harm. Errors: those of a call to an agent.
        """
        reply = await self._call("Ask")
        return AsyncTrial(self, reply["id"], reply["value"])

    async def tell(self, trial_id: str, result: SupportsFloat) -> bool:
        """Report the result of a trial: a number, or a boolean, which counts as 1 or 0.

        Only the first result of a trial counts, so it is safe to repeat this. Returns False if the
        trial had a result already, or if a new version of the variable has dropped its value.

        Errors: UsageError if this is no id of this variable, or the result is not finite; Refused
        with the reason "expired" if the trial is too old, or began before a reset; those of a call
        to an agent.
        """
        try:
            number = float(result) if isinstance(result, SupportsFloat) else result  # as of numpy
        except (OverflowError, TypeError, ValueError) as error:
            raise UsageError(f"the result must be one finite number: {error}") from None
        return bool(await self._call("Tell", id=trial_id, result=number))

    async def best(self) -> Any:
        """Return the best value so far, or the pinned one. This begins no trial, and never
        explores. Before the first result, it is the variable's `start`.

        Errors: those of a call to an agent.
        """
        return await self._call("Best")

    async def _call(self, action: str, **params: Any) -> Any:
        try:
            return await self._agent.call(action, **params)
        except OutcomeUnknown:  # a failover has lost the reply, and all these calls may be repeated
            return await self._agent.call(action, **params)
