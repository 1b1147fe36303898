"""What a process of agents may do over its connection to the daemon.

The process runs users' code, so the daemon believes nothing that it says about itself. The worker
sends the first frame, a `ProcessScope`, before the process gets the connection.

    any process     opens, reads and saves only the agents of its own programs, publishes only
                    under their names, and fetches only its own code
    without `may`   calls all agents, and uses all shared data and signals
    with `may`      needs the role `use` for each of these names. It has that for its own program

Programs with the same task share a process, and may join it later. So before the daemon refuses a
name, it asks the worker for the scope again.

The worker of an earlier release sends no scope, and its processes have no limits. It gets no
program with `may` or `not_as_root` (`scheduler.hosts`).

Rejected: a proof that the process passes on, because it may have an older muster, which drops it;
and the store's records, which lack the old version during a rollout, and which only voters have.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from muster_protocol.access.rights import ADMIN, Grant, Rights, refusal, rights_of
from muster_protocol.agents import link
from muster_protocol.agents.planned import FORGET, RELOAD, RESET, RETRY
from muster_protocol.errors import Refused
from muster_protocol.shared.values import VARIABLE_CHANGED
from muster_protocol.signals import signal as signals

_OF_AN_AGENT: Final = (link.SaveState, link.OpenAgent, link.OpenShard)


class ProcessRights:
    """The limits of one process."""

    def __init__(self, scope: link.ProcessScope | None = None) -> None:
        """`scope`: None from a worker of an earlier release. Errors: UsageError."""
        self.scope = scope
        self._programs = frozenset(scope.programs if scope is not None else ())
        self.program = min(self._programs, default="")
        """For messages. A program with `may` shares no process."""
        self.rights = ADMIN
        self._is_limited = scope is not None and bool(scope.may)
        if scope is not None and scope.may:
            granted = rights_of(scope.may)
            own = Grant("use", self.program)
            self.rights = granted if granted.includes(own) else Rights((*granted.grants, own))

    def has_foreign(self, messages: Iterable[link.Message]) -> bool:
        """Whether `why_foreign` refuses any of these messages. Errors: RemoteError."""
        return self.scope is not None and any(map(self.why_foreign, messages))

    def why_foreign(self, message: link.Message) -> str:
        """Why this message is about another program; "" if it is not. Errors: RemoteError."""
        if self.scope is None:
            return ""
        if isinstance(message, _OF_AN_AGENT):
            agent = message.agent
        elif isinstance(message, link.PublishSignal):
            agent = signals.decode(message.signal).source.partition("/")[2]
        elif isinstance(message, link.Fetch) and message.digest != self.scope.digest:
            return "Fetch for other code than its own"
        else:
            return ""
        program = agent.partition("/")[0]
        if program in self._programs:
            return ""
        return f"{type(message).__name__} for {program!r}"

    def may_use(self, name: str) -> bool:
        """Whether it may call this agent, or publish signals of this type."""
        return not self._is_limited or self.rights.covers("use", name)

    def may_publish(self, signal: signals.Signal) -> bool:
        """A variable may always publish its own value, which the replicas on the hosts need."""
        program = str(signal.data.get("name")).partition("/")[0]
        is_own_value = signal.type == VARIABLE_CHANGED and program in self._programs
        return is_own_value or self.may_use(signal.type)

    def check_call(self, call: link.AgentCall) -> None:
        """Errors: Refused. The actions of operators erase or repeat an agent's work, so a process
        may send them only to its own agents."""
        if not self.may_use(call.agent):
            raise self.refusal(call.agent)
        is_foreign = self.scope is not None and call.agent.partition("/")[0] not in self._programs
        if is_foreign and call.action in (RESET, RETRY, FORGET, RELOAD):
            raise Refused("permission", f"an agent cannot send {call.action} to another program")

    def may_receive(self, signal_type: str) -> bool:
        """muster's own signals may name any program or key, so they need `use` for all names."""
        if self._is_limited and link.is_reserved_signal(signal_type):
            return self.rights.has_everywhere("use")
        return self.may_use(signal_type)

    def refusal(self, name: str) -> Refused:
        """The error for a name that it may not use."""
        return refusal(f"program {self.program}", self.rights, "use", name)
