# Generated from variable.py: edit that, and run `make update-client`.
"""Trials of a `muster.Variable`. The handle needs only an agent's `call`, so agents use it, too."""

from __future__ import annotations

from typing import Any, Protocol, SupportsFloat

from muster_protocol.errors import OutcomeUnknown, UsageError


class Callee(Protocol):
    """A handle to one agent."""

    def call(self, action: str, /, **params: Any) -> Any: ...


class Trial:
    """One use of a value, whose result the variable would like to know. `ask` returns it."""

    def __init__(self, variable: VariableCalls, trial_id: str, value: Any) -> None:
        self._variable = variable
        self.id = trial_id
        """A short string that is safe in a URL. With it, any program can report the result later.
        """
        self.value = value
        """The value to use."""

    def __repr__(self) -> str:
        return f"Trial(id={self.id!r}, value={self.value!r})"

    def tell(self, result: SupportsFloat) -> bool:
        """Report the result: a number, or a boolean for success. This is the variable's `tell`."""
        return self._variable.tell(self.id, result)


class VariableCalls:
    """A handle to a `muster.Variable`, as `cluster.variable(name)` returns it."""

    def __init__(self, agent: Callee) -> None:
        self._agent = agent

    @property
    def value(self) -> Any:
        """Only a client's handle follows the current value. Errors: UsageError in an action."""
        raise UsageError("only a client can read a variable's `value`: an action awaits best()")

    def ask(self) -> Trial:
        """Begin a trial: use its `value`, and report the result with its `tell`.

            trial = cluster.variable("knobs").ask()
            trial.tell(is_correct(answer(trial.value)))

        A trial that never gets a result does no harm. Errors: those of a call to an agent.
        """
        reply = self._call("Ask")
        return Trial(self, reply["id"], reply["value"])

    def tell(self, trial_id: str, result: SupportsFloat) -> bool:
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
        return bool(self._call("Tell", id=trial_id, result=number))

    def best(self) -> Any:
        """Return the best value so far, or the pinned one. This begins no trial, and never
        explores. Before the first result, it is the variable's `start`.

        Errors: those of a call to an agent.
        """
        return self._call("Best")

    def _call(self, action: str, **params: Any) -> Any:
        try:
            return self._agent.call(action, **params)
        except OutcomeUnknown:  # a failover has lost the reply, and all these calls may be repeated
            return self._agent.call(action, **params)
