"""Report the node's state to the service manager (systemd).

    starting    EXTEND_TIMEOUT_USEC  while the node reads its journal and snapshot
    ready       READY=1              after that, when the sockets are bound
    running     STATUS=              a line, when it has changed
                WATCHDOG=1           if all loops turn
    stopping    STOPPING=1, EXTEND_TIMEOUT_USEC   from the request on, whatever its origin

A start and a stop are extended only for a limited time. After that they are considered stuck, and
systemd must act.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final

import msgspec

from muster.base.config.text_files import membership_config
from muster.base.polling import until_poll
from muster.health.handlers.status import status_of
from muster.runtime.host import HostState

if TYPE_CHECKING:
    from muster.base.logs import Logger
    from muster.base.systemd import Notifier
    from muster.control.requests import ControlStatistics
    from muster.node.node import Node
    from muster.runtime.host import AgentHost
    from muster_protocol.control.methods import StatusResult


# --- watchdog -------------------------------------------------------------------------------------
# Decide whether the daemon is alive, before systemd's watchdog is fed (`WATCHDOG=1`).
#
# If the feeding task runs, this only proves that trio's event loop turns. Another task may wait for
# ever (for a lock or a lost event) in a process that looks healthy. So every important loop counts
# its turns, and this module compares the counts of two checks. A loop stalls if it had work
# but made no turn during `within_s`. One such loop is enough: the watchdog is not fed, and systemd
# ends the daemon after its time-out. The loops turn by themselves every second or two (gossip
# probes, Raft's timers, a check message through the control socket), so this also works in an idle
# cluster.
#
# These do not count against the daemon:
#
# * **A missing loop.** A component that is switched off, parked, quiesced or about to restart has
#   no heartbeat. The supervisor handles failed components: it restarts them or gives up and reports
#   it, while the others work on. Killing them all would defeat its purpose.
# * **A restarted loop.** Its count begins anew.
# * **No work.** Components without a period of their own run only when there is something to do. So
#   does Raft in a learner or a suspended voter. They count as stalled only if they then do nothing.
# * **A disk that does not answer.** A new process would wait for the same disk, and could not even
#   read its journal. The metrics and `muster status` show the waiting tasks.
# * **Time without checks.** If the process itself was stopped for a minute, its loops are not to
#   blame. A stopped process does not feed the watchdog, which is all that systemd needs.
#
# This module is pure: heartbeats and time are arguments.


STALL_TIMEOUT_S: Final = 10.0
"""Five times the slowest loop's own period (2 s, of the component `consistency`), and longer than
any turn that was seen: loading a snapshot of 100,000 keys, on a core shared with ten other
processes. With the unit's `WatchdogSec=30`, a loop that stalls ends the daemon within 40 s."""

GAP_MAX: Final = 2.0
"""Periods that may lie between two checks. Any longer gap was a pause of the whole process."""


class Beat(msgspec.Struct, frozen=True):
    """The present state of one loop."""

    loop: str
    turns: int
    """The number of turns in this run of the loop."""

    run: object = 0
    """Changes with each restart of the loop."""

    within_s: float = STALL_TIMEOUT_S
    has_work: bool = True
    """False if the loop has nothing to do, and no period of its own, so it need not turn."""


class StalledLoop(msgspec.Struct, frozen=True):
    """A loop that stalls, and for how long."""

    loop: str
    for_s: float


class _Loop(msgspec.Struct, frozen=True):
    progress: tuple[object, int]
    stalled_s: float


class Heartbeats:
    """Compares the turns of all loops at checks that are `period_s` apart."""

    def __init__(self, *, period_s: float) -> None:
        self._gap_max_s = period_s * GAP_MAX
        self._checked_at: float | None = None
        self._loops: dict[str, _Loop] = {}

    def check(self, beats: Iterable[Beat], *, now: float) -> tuple[StalledLoop, ...]:
        """The loops that stall. If there are none, the daemon is alive."""
        since_s = 0.0 if self._checked_at is None else now - self._checked_at
        self._checked_at = now
        beats = tuple(beats)
        self._loops = {
            beat.loop: self._updated(beat, min(since_s, self._gap_max_s)) for beat in beats
        }
        return tuple(
            StalledLoop(beat.loop, self._loops[beat.loop].stalled_s)
            for beat in beats
            if self._loops[beat.loop].stalled_s > beat.within_s
        )

    def _updated(self, beat: Beat, since_s: float) -> _Loop:
        progress = (beat.run, beat.turns)
        previous = self._loops.get(beat.loop)
        # A new or restarted loop, one that has turned since the last check, or one without work.
        if previous is None or previous.progress != progress or not beat.has_work:
            return _Loop(progress, 0.0)
        return _Loop(progress, previous.stalled_s + since_s)


# --- service manager ------------------------------------------------------------------------------

CHECK_INTERVAL_S: Final = 2.0
"""Time between two checks of the loops and the status, unless the watchdog needs them sooner."""

EXTEND_INTERVAL_S: Final = 5.0
EXTEND_BY_S: Final = 20.0
"""Each request to systemd extends the time by four `EXTEND_INTERVAL_S`. So the next request may be
late, as when a snapshot delays the event loop."""

START_MAX_S: Final = 1_800.0
"""How long a start is extended: about a hundred times the start with the largest tested store
(`make bench NAME=snapshot`), on a disk of the same speed."""

STOP_MAX_S: Final = 300.0
"""How long a stop is extended. It usually takes four seconds, but may wait for a snapshot that is
being written, or for a slow sync."""

RECOVERY_POLL_INTERVAL_S: Final = 0.05
PROBES_MISSED: Final = 3.0
"""Gossip may miss this many probe intervals, if that is longer than `STALL_TIMEOUT_S`."""

PERIODIC: Final = ("failure", "consistency", "partition")
"""Components with a period of their own. The others run only when there is something to do."""


class Reporter:
    """Reports the state of one node to systemd, and feeds its watchdog."""

    def __init__(self, node: Node, notifier: Notifier, logger: Logger) -> None:
        self._node = node
        self._clock = node.world.clock
        self._notifier = notifier
        self._logger = logger
        self._status_sent = ""
        self._stalled: frozenset[str] = frozenset()
        self._is_stopping = False

    async def extend_start(self) -> None:
        """Extend the start until cancelled, when the node is ready."""
        self._notifier.status("starting: reading the stored data")
        await self._extend(START_MAX_S)

    async def ready(self) -> None:
        """Wait until the node has recovered, and report it as ready."""
        while not self._node.has_recovered:
            await self._clock.sleep(RECOVERY_POLL_INTERVAL_S)
        self._status_sent = status_line(status_of(self._node.ports))
        self._notifier.ready(self._status_sent)

    async def run(self, control: ControlStatistics) -> None:
        """After `ready`, report the status and feed the watchdog until cancelled."""
        period_s = min(self._notifier.watchdog_period_s or CHECK_INTERVAL_S, CHECK_INTERVAL_S)
        heartbeats = Heartbeats(period_s=period_s)
        while True:
            stalled = heartbeats.check(beats_of(self._node, control), now=self._clock.now())
            self._log_change(stalled)
            if self._notifier.is_connected and not self._is_stopping:
                self._notifier.resend_ready()
                self._send_status(status_line(status_of(self._node.ports), stalled))
            if not stalled and self._notifier.watchdog_period_s is not None:
                self._notifier.watchdog()
            await until_poll(self._clock, period_s)

    async def report_stop(self) -> None:
        """Wait for a request to stop, report it, and extend the stop until cancelled."""
        await self._node.wait_stopping()
        self._is_stopping = True
        self._notifier.stopping(
            "stopping: handing over leadership, and notifying the other members"
        )
        await self._extend(STOP_MAX_S)

    async def _extend(self, for_s: float) -> None:
        until = self._clock.now() + for_s
        while self._clock.now() < until:
            await self._clock.sleep(EXTEND_INTERVAL_S)
            self._notifier.extend_timeout(EXTEND_BY_S)

    def _send_status(self, line: str) -> None:
        """Send the line if it is new, or if systemd did not get the last one."""
        if line != self._status_sent:
            self._status_sent = line if self._notifier.status(line) else ""

    def _log_change(self, stalled: tuple[StalledLoop, ...]) -> None:
        names = frozenset(stall.loop for stall in stalled)
        for stall in stalled:
            if stall.loop not in self._stalled:
                self._logger.error("daemon.loop.still", loop=stall.loop, for_s=stall.for_s)
        for loop in sorted(self._stalled - names):
            self._logger.info("daemon.loop.turns", loop=loop)
        self._stalled = names


def beats_of(node: Node, control: ControlStatistics) -> Iterator[Beat]:
    """The loops of a running node: of its running components, its voter and its control socket."""
    probe_s = membership_config(node.config.gossip).probe_interval_s
    for host in node.running.supervisor.hosts():
        if host.state is HostState.RUNNING:
            within_s = PROBES_MISSED * probe_s if host.name == "failure" else 0.0
            yield _component_beat(host, max(STALL_TIMEOUT_S, within_s))
    consistency = node.running.components.consistency
    if consistency is not None and (voter := consistency.voter) is not None:
        # A learner has no timers, and neither has a suspended voter.
        loop = voter.loop()
        is_timed = voter.deadline is not None
        yield Beat("raft", loop.turns, voter, has_work=is_timed or loop.has_work)
    yield Beat("control", control.rounds)


def _component_beat(host: AgentHost, within_s: float) -> Beat:
    loop = host.loop()
    name = "gossip" if host.name == "failure" else host.name
    return Beat(name, loop.turns, host, within_s, host.name in PERIODIC or loop.has_work)


def status_line(status: StatusResult, stalled: tuple[StalledLoop, ...] = ()) -> str:
    """The node's status in one line: `HEALTHY: leader n2, 3/3 voters, 5 components`."""
    components = f"{status.agents_running} components"
    if status.agents_running < status.agents_total:
        components = f"{status.agents_running} of {status.agents_total} components"
    leader = f"leader {status.leader_name or 'none'}"
    line = f"{leader}, {status.voters_reachable}/{status.voters_total} voters, {components}"
    line = f"{status.word}: {line}"
    if stalled:
        stalls = ", ".join(f"{stall.loop} for {stall.for_s:.0f} s" for stall in stalled)
        line = f"HANGS: {stalls}; {line}"
    return line
