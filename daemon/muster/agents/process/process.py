"""The process in which agents run: one for all agents with the same code and settings.

`muster-worker` starts the process, and then the agents in it. It also gives it a connection to the
daemon, which is its only channel to the cluster.
"""

from __future__ import annotations

import array
import functools
import gc
import socket
import sys
import traceback
import warnings
from pathlib import Path
from typing import Final

import trio

from muster.agents.process import loading, output, telemetry
from muster.agents.process.last_step import StepWriter
from muster.agents.process.lifecycle import EPOCH, check_planned, restored
from muster.agents.process.resources import SharedResources
from muster.agents.process.running import RunningAgents
from muster.base.net.tcp import THIS_HOST, SocketStream
from muster.base.world import RunClock
from muster.client import _spans
from muster.runtime._threads import track_run_sync
from muster.runtime.actions import ACTION_TIMEOUT_S
from muster.runtime.agent import Agent
from muster.runtime.asyncio_actions import call_plain
from muster.runtime.resources import resources_of
from muster_protocol.agents import link
from muster_protocol.agents import process_control as control
from muster_protocol.agents.state import SAVED_STATES, SavedState
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import LocalError, first_of
from muster_protocol.programs.agent_names import SHARDS, called_name, instance_of
from muster_protocol.programs.pools import CONSUMER_MODULE
from muster_protocol.programs.reasons import Code, Plain, Reason, cause_of, reason_of
from muster_protocol.programs.records import AgentCode
from muster_protocol.programs.wording import say

REASON_LENGTH_MAX: Final = 1_000
"""Characters of an error in a message to the worker. Each renewal of the worker repeats it."""

PROBLEM_POLL_INTERVAL_S: Final = 5.0
"""How often the process checks for agents with new problems."""

RECONNECT_DELAY_S: Final = 0.05
"""The delay before the process asks for another connection."""


class Process:
    """Runs the agents of this process, as the worker orders."""

    def __init__(self, worker: trio.socket.SocketType, steps: StepWriter | None) -> None:
        """`steps`: None if the worker is of a release that does not read them."""
        self._worker = worker
        self._steps = steps
        self._to_worker = trio.Lock()
        self._agents = RunningAgents(RunClock())
        if steps is not None:
            self._agents.ports.note = steps.note
            self._agents.ports.steps.before_step = steps.before_task_step
        self._reported: dict[int, Reason] = {}  # the problems that the worker knows, by epoch
        self._starting: dict[int, trio.CancelScope] = {}
        """The agents that wait for the import or the resources, by epoch."""
        self._agent_count = 0
        """The agents that start or run."""
        self._has_loaded = trio.Event()
        self._make_agent: type[Agent] = Agent
        self._load_error = ""
        self._code = AgentCode(module="")
        self._nursery: trio.Nursery
        self._resources: SharedResources

    async def run(self) -> None:
        """Run until the worker closes its socket."""
        trio.lowlevel.add_instrument(self._agents.turns)
        async with trio.open_nursery() as self._nursery:
            self._resources = SharedResources(self._nursery, self._on_loading)
            await self._send(control.ConnectionWanted())
            self._nursery.start_soon(self._report_problems)
            while True:
                data, ancillary, _, _ = await self._worker.recvmsg(
                    control.PACKET_BYTES_MAX, socket.CMSG_SPACE(array.array("i").itemsize)
                )
                if not data:
                    break
                self._handle(control.TO_PROCESS.decode(data), ancillary)
            self._nursery.cancel_scope.cancel()

    # --- the worker ---------------------------------------------------------------------------

    def _handle(self, message: control.ToProcess, ancillary: list[tuple[int, int, bytes]]) -> None:
        if isinstance(message, control.LoadCode):
            self._agents.ports.node = message.node
            self._nursery.start_soon(self._load, message)
        elif isinstance(message, control.DaemonConnection):
            descriptor = array.array("i", ancillary[0][2])[0] if ancillary else None
            self._nursery.start_soon(self._serve, descriptor)
        elif isinstance(message, control.CheckAgent):
            self._nursery.start_soon(self._check, message)
        elif isinstance(message, control.StartAgent):
            self._starting[message.epoch] = trio.CancelScope()
            self._nursery.start_soon(self._run_agent, message)
        elif message.epoch in self._starting:
            self._starting[message.epoch].cancel()
        elif message.epoch in self._agents.runs:
            self._agents.stop(message.epoch)

    async def _send(self, message: control.FromProcess) -> None:
        async with self._to_worker:
            await self._worker.send(encode(message))

    async def _report_problems(self) -> None:
        """Report each change of an agent's problem to the worker."""
        while True:
            await trio.sleep(PROBLEM_POLL_INTERVAL_S)
            problems = self._agents.problems()
            for epoch, problem in problems.items():
                if problem != self._reported.get(epoch, ""):
                    await self._send(control.AgentRunning(epoch, str(problem), cause_of(problem)))
            self._reported = problems

    async def _load(self, message: control.LoadCode) -> None:
        code = message.code
        directory = Path(message.directory)
        longest_s = ACTION_TIMEOUT_S
        self._code = code
        try:
            if message.fetched:
                loading.copy(Path(message.fetched), directory)
            elif code.digest:
                fetched = await self._agents.ask(link.Fetch(code.digest), code.digest)
                assert isinstance(fetched, link.Fetched)
                if fetched.content is None:
                    raise loading.CannotLoad("the store has lost its code: run it again")
                loading.unpack(fetched.content, directory)
            if code.digest:
                loading.make_importable(directory)
            if code.module != CONSUMER_MODULE:  # its children run the user's code
                call_plain(telemetry.set_up_from_environment)
            self._make_agent = call_plain(loading.load, code)
            agent = call_plain(self._make_agent)
            loading.check_keyed(agent, code)
            longest_s = agent.longest_pure_action_s
        except loading.CannotLoad as error:
            self._load_error = str(error)
        except (Exception, SystemExit) as error:  # noqa: BLE001 (the user's constructor)
            self._load_error = f"{type(error).__name__}: {error}"
        gc.freeze()  # the code stays, so each garbage collection can leave it out
        self._has_loaded.set()
        if self._steps is not None:  # from now on: to load a large library may take long
            trio.lowlevel.add_instrument(self._steps)
            await self._steps.run(longest_s)

    async def _check(self, message: control.CheckAgent) -> None:
        await self._has_loaded.wait()
        reason = self._load_error
        if not reason:
            try:
                await self._check_state(message)
            except LocalError as error:
                reason = str(error)
            except Exception as error:  # noqa: BLE001 (the user's constructor)
                reason = f"{type(error).__name__}: {error}"
        has_resources = bool(resources_of(self._make_agent))
        await self._send(
            control.AgentChecked(
                message.agent, message.version, reason[:REASON_LENGTH_MAX], has_resources
            )
        )

    async def _check_state(self, message: control.CheckAgent) -> None:
        """Errors: LocalError if this code cannot read the saved state, or that of the first agent
        of each shard. If this version of a class runs already, such an
        agent only refuses its calls.

        Sleeping agents keep the states of earlier code, so a version that was deployed long ago can
        look new. A mere guess must not keep their class from every host."""
        if not call_plain(self._make_agent).keyed:
            self._check_compatible(*await self._saved(message.agent), checks_names=True)
            return
        name = instance_of(message.agent)[0]
        states = [await self._saved(f"{name}/{shard}/") for shard in range(SHARDS)]
        if all(saved is None or saved.code != self._code.identity for _, saved in states):
            for agent_name, saved in states:
                self._check_compatible(agent_name, saved, checks_names=message.is_replacement)

    async def _saved(self, name: str) -> tuple[str, SavedState | None]:
        """The saved state of this agent, or of the first one of a shard, with its name."""
        opened = await self._agents.ask(link.OpenAgent(name, 0), name)
        assert isinstance(opened, link.AgentOpened)
        saved = SAVED_STATES.decode(opened.value) if opened.value is not None else None
        return called_name(opened.full_name or name), saved

    def _check_compatible(self, name: str, saved: SavedState | None, *, checks_names: bool) -> None:
        agent = call_plain(self._make_agent)
        if saved is not None:
            agent.name = name
            try:
                restored(saved, agent)
            except LocalError:
                raise
            except Exception as error:
                raise loading.CannotLoad(
                    f"migrate of {name}: {type(error).__name__}: {error}"
                ) from error
            if saved.code != self._code.identity:
                check_planned(saved, agent, checks_names=checks_names)

    # --- agents -------------------------------------------------------------------------------

    async def _run_agent(self, start: control.StartAgent) -> None:
        """Run one agent until its end. An error in it does not end the others."""
        self._agent_count += 1
        await self._has_loaded.wait()
        reason: Reason = self._load_error and say(Code.LOAD_FAILED, error=self._load_error)
        EPOCH.set(start.epoch)
        with warnings.catch_warnings():
            pass  # this forgets the warnings that came while the code loaded, which no log has
        try:
            if not (reason or self._starting[start.epoch].cancel_called):
                await self._run_with_resources(start)
        except* LocalError as group:
            reason = reason_of(first_of(group))
        except* (Exception, SystemExit) as group:  # noqa: BLE001 (the user's code)
            error = first_of(group)
            traceback.print_exception(error)
            reason = Plain(f"{type(error).__name__}: {error}")
        self._starting.pop(start.epoch, None)
        self._agents.send(link.CloseAgent(start.agent, start.epoch))
        await self._agents.flush()  # the worker kills this process after its last agent
        self._agent_count -= 1
        if not self._agent_count and _spans.are_recorded():
            with trio.move_on_after(telemetry.FLUSH_TIMEOUT_S):
                await trio.to_thread.run_sync(_spans.flush, abandon_on_cancel=True)
        await self._send(
            control.AgentEnded(start.epoch, str(reason)[:REASON_LENGTH_MAX], cause_of(reason))
        )

    async def _run_with_resources(self, start: control.StartAgent) -> None:
        """The state is read after the load, so a version that cannot load never converts it."""
        async with self._resources.used(self._make_agent) as load:
            with self._starting[start.epoch]:
                make_agent = await load.maker(self._code)
            if not self._starting.pop(start.epoch).cancel_called:
                on_running = functools.partial(self._running, start.epoch)
                await self._agents.run(start, make_agent, on_running=on_running)

    def _on_loading(self, is_loading: bool) -> None:
        """A load may hold the GIL for minutes. The worker applies `--start-within` to it."""
        if self._steps is not None:
            self._steps.suspend_watchdog(is_suspended=is_loading)

    def _running(self, epoch: int, text: str) -> None:
        problem = Plain(text)
        self._reported[epoch] = problem  # it lasts from the previous run, without a gap
        self._nursery.start_soon(
            self._send, control.AgentRunning(epoch, problem, cause_of(problem))
        )

    async def _serve(self, descriptor: int | None) -> None:
        """Use a connection to the daemon until it ends, and ask for the next one. None: the kernel
        has dropped it, because this process has too many open files."""
        if descriptor is not None:
            await self._agents.serve(SocketStream(trio.socket.socket(fileno=descriptor), THIS_HOST))
        await trio.sleep(RECONNECT_DELAY_S)
        await self._send(control.ConnectionWanted())


async def _main(*descriptors: int) -> None:
    steps = StepWriter(descriptors[1]) if len(descriptors) > 1 else None
    with trio.socket.socket(fileno=descriptors[0]) as worker:
        await Process(worker, steps).run()


def main() -> None:
    """Run agents. The arguments are descriptors: of a socket to the worker, and of the memory for
    `last_step`."""
    output.capture()
    track_run_sync()
    trio.run(_main, *map(int, sys.argv[1:]))
