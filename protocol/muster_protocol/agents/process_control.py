"""The messages between `muster-worker` and a process of agents.

    worker ── LoadCode ─▶ process                     once, when it has started
    worker ── CheckAgent, StartAgent, EndAgent ─▶ process
    worker ◀─ AgentChecked, AgentRunning, AgentEnded ── process
    worker ◀─ ConnectionWanted ── process             it needs a connection to the daemon
    worker ── DaemonConnection, with a descriptor ─▶ process

Each message is one packet. The process may use another release of muster than the worker, from
the user's own environment. So fields are only appended.
"""

from __future__ import annotations

from typing import Final

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.agent_names import AgentName
from muster_protocol.programs.reasons import Cause, Reason
from muster_protocol.programs.records import AgentCode
from muster_protocol.programs.released_reasons import OF_AGENT, OF_END, received
from muster_protocol.types import UInt

PACKET_BYTES_MAX: Final = 64 * 1024


class LoadCode(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """Load this code. `node`: the name of this host's node. `directory`: an empty one for the
    code."""

    code: AgentCode
    node: str
    directory: str
    fetched: str = ""
    """If the code is a blob: the directory in which the worker has unpacked it."""


class CheckAgent(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Could this agent run here, with the state that is saved now? Of a class with keys, `agent` is
    a shard, and the states of some of its agents are tried. `is_replacement`: this host runs that
    class with other code, which goes on after a refusal."""

    agent: AgentName
    version: UInt
    is_replacement: bool = False


class AgentChecked(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """`why_not`: "" if it could. `has_resources`: its start will still have to load them."""

    agent: AgentName
    version: UInt
    why_not: str
    has_resources: bool = False


class StartAgent(msgspec.Struct, frozen=True, array_like=True, tag=4):
    """Run this agent. `code`: `AgentCode.identity`. `may_overlap`: as in `Task`. `ended_in`: the
    action in which this agent has ended its last process: the id of a planned one, or the name of
    one of its `schedules`. `stop_within_s`: as in `Task`."""

    agent: AgentName
    epoch: UInt
    code: str
    may_overlap: bool = False
    ended_in: str = ""
    stop_within_s: float = 5.0


class AgentRunning(msgspec.Struct, frozen=True, array_like=True, tag=5):
    """The agent takes calls. `problem`: its problem, for operators. The message comes again when
    that changes."""

    epoch: UInt
    problem: str = ""
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.problem, self.cause, OF_AGENT)


class EndAgent(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """End the agent gracefully."""

    epoch: UInt


class AgentEnded(msgspec.Struct, frozen=True, array_like=True, tag=7):
    """The agent has ended. `why`: "" after an `EndAgent`."""

    epoch: UInt
    why: str = ""
    cause: Cause | None = None

    @property
    def reason(self) -> Reason:
        return received(self.why, self.cause, OF_END)


class ConnectionWanted(msgspec.Struct, frozen=True, array_like=True, tag=8):
    """Send a connection to the daemon."""


class DaemonConnection(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The descriptor that comes along is a connection to the daemon (`agents.link`)."""


ToProcess = LoadCode | CheckAgent | StartAgent | EndAgent | DaemonConnection
FromProcess = AgentChecked | AgentRunning | AgentEnded | ConnectionWanted

TO_PROCESS: Final[Decoder[ToProcess]] = Decoder(ToProcess)
FROM_PROCESS: Final[Decoder[FromProcess]] = Decoder(FromProcess)
