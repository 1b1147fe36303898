"""`muster exec`: finds the instance, and passes messages between the client and its worker."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncGenerator, Sequence
from typing import Final

import trio

from muster.base.net.peers import CONNECTION_ERRORS, PeerConnection, serving
from muster.control.requests import Audit, Caller, PendingRequest
from muster.scheduler.handlers.leader import LeaderHandlers
from muster.scheduler.handlers.ports import ProgramHandlerContext
from muster.scheduler.worker_streams import WorkerService, WorkerStream
from muster.store.handlers.stored_records import until_cluster_version
from muster_protocol.access.rights import refusal, rights_of
from muster_protocol.base import features
from muster_protocol.base.wire.framing import encode
from muster_protocol.base.wire.hello import Purpose
from muster_protocol.control.bases import DoneResult
from muster_protocol.control.exec import ExecItem, ExecParams, ExecSendParams
from muster_protocol.errors import OutcomeUnknown, Refused
from muster_protocol.programs.exchange import Phase
from muster_protocol.programs.members import find_member
from muster_protocol.programs.overlap import member_in
from muster_protocol.programs.releases import exceeding
from muster_protocol.programs.slots import absent_members
from muster_protocol.scheduler.databases import Names, primary_first
from muster_protocol.scheduler.overview import InstanceView, Overview
from muster_protocol.scheduler.stored import no_program
from muster_protocol.types import NodeId
from muster_protocol.volumes.archives import OLD_WORKER
from muster_protocol.worker import exec as e
from muster_protocol.worker.messages import WorkerHello

SERVICE: Final = WorkerService(Purpose.EXEC, WorkerHello("exec"), e.Failed)

QUEUED_MAX: Final = 4 * e.WINDOW
"""A window of input, and the small messages of a client while the worker's host does not read."""


class _Outbox:
    """The messages of one client, on their way to the worker."""

    def __init__(self) -> None:
        self._add, self._queued = trio.open_memory_channel[e.ToCommand](QUEUED_MAX)
        self._count = 0
        self.scope = trio.CancelScope()

    def add(self, params: ExecSendParams) -> DoneResult | Refused:
        if params.number != self._count:
            return Refused("failed", f"the next message has the number {self._count}")
        try:
            self._add.send_nowait(params.message)
        except trio.WouldBlock:
            return Refused("failed", "the command's host takes no more input")
        self._count += 1
        return DoneResult(message="")

    async def run(self, stream: WorkerStream) -> None:
        with self.scope, contextlib.suppress(*CONNECTION_ERRORS):  # the stream's reader reports it
            async for message in self._queued:
                await stream.send(encode(message))


class ExecHandlers(LeaderHandlers):
    """Answers the requests of `muster exec`, on one node."""

    def __init__(self, node: ProgramHandlerContext, audit: Audit, nursery: trio.Nursery) -> None:
        super().__init__(node, audit)
        self._nursery = nursery
        self._outboxes: dict[str, _Outbox] = {}

    async def exec_start(self, params: ExecParams, caller: Caller) -> AsyncGenerator[ExecItem]:
        await until_cluster_version(self._node, features.EXEC)
        overview = await self._overview()
        names = self._node.names()
        instance, *others = primary_first(overview, names, _candidates(overview, params, names))
        may = (*overview.programs[params.name].task.may, *instance.allocation.may)
        _check_grants(caller, may)
        node = NodeId(instance.allocation.node)
        host = names.get(node, node[:8])
        self._record(params, caller, instance.slot, host)
        request = e.ExecWanted(
            name=params.name,
            slot=instance.slot,
            argv=params.argv,
            member=params.member,
            user=params.user,
            terminal=params.terminal,
            term=params.term,
            may=may,
        )
        note = f"instance {instance.slot} on {host}; --instance chooses another" if others else ""
        session = self._node.entropy.token_bytes(16).hex()
        async with contextlib.aclosing(await SERVICE.connect(self._node, node)) as stream:
            outbox = self._outboxes[session] = _Outbox()
            self._nursery.start_soon(outbox.run, stream)
            lost = f"{host} has closed the connection. Perhaps {OLD_WORKER}"
            try:
                await stream.send(encode(request))
                message = await _receive(stream, host)
                lost = f"the connection to {host} was lost before the command's end"
                yield ExecItem(message=message, session=session, note=note)
                while not isinstance(message, e.Ended):
                    message = await _receive(stream, host)
                    yield ExecItem(message=message)
            except CONNECTION_ERRORS as error:
                raise OutcomeUnknown(lost) from error
            finally:
                outbox.scope.cancel()
                del self._outboxes[session]

    def _record(self, params: ExecParams, caller: Caller, slot: str, host: str) -> None:
        """Leave an event. Only the first word is in it: a user may have quoted a whole command
        line, or begun it with a variable, and either may have a password."""
        fields = {
            "program": f"{params.name}/{params.member}".removesuffix("/"),
            "instance": slot,
            "node": host,
            "runs": re.split(r"[\s=]", params.argv[0].decode(errors="replace"))[0],
            "user": params.user or None,
        }
        self._audit.command(caller, "exec", fields)

    def exec_send(self, asks: Sequence[PendingRequest]) -> None:
        """These requests get no tasks, so that they keep their order."""
        for ask in asks:
            outbox = self._outboxes.get(ask.params.session)
            if outbox is None:
                ask.answer(Refused("not-found", "this command has ended"))
            else:
                ask.answer(outbox.add(ask.params))


async def relay_execs(node: ProgramHandlerContext) -> None:
    """Connect other nodes with this host's worker, until cancelled."""

    async def serve(member: PeerConnection) -> None:
        if request := await member.receive():
            await SERVICE.relay(node, member, request)

    async with trio.open_nursery() as nursery:
        with serving(node.streams, {Purpose.EXEC: serve}, nursery):
            await trio.sleep_forever()


async def _receive(stream: WorkerStream, host: str) -> e.FromCommand:
    """Errors: Refused if the command was not started; `CONNECTION_ERRORS`."""
    message = e.FROM_COMMAND.decode(await stream.receive())
    if isinstance(message, e.Failed):
        raise Refused("failed", f"{host}: {message.reason}")
    return message


def _check_grants(caller: Caller, may: tuple[str, ...]) -> None:
    """The command can read its program's token. Errors: Refused if that has a higher role."""
    if grant := exceeding(caller.rights, rights_of(may)):
        error = refusal(caller.who, caller.rights, grant.role, grant.pattern)
        raise Refused(error.reason, f"the program has `may {grant}`: {error}", error.details)


def _candidates(overview: Overview, params: ExecParams, names: Names) -> list[InstanceView]:
    """The instances that could run the command, the healthy ones first. A slot that is a node's id
    also goes by the name of that host. Errors: Refused."""
    name = params.name
    if name not in overview.programs:
        raise no_program(name)
    if params.member:
        find_member(name, overview.programs[name].task, member_in(params.member))
    named = [
        each
        for each in overview.instances
        if each.name == name and params.slot in ("", each.slot, names.get(NodeId(each.slot)))
    ]
    if params.slot and not named:
        raise Refused("not-found", f"{name} has no instance {params.slot}: muster ps {name}")
    program = overview.programs[name]
    named = [each for each in named if params.member not in absent_members(program, each.slot)]
    if params.slot and not named:
        reason = f"{params.member} does not run in instance {params.slot}: muster ps {name}"
        raise Refused("not-found", reason)
    running = [
        each
        for phase in (Phase.RUNNING, Phase.STARTING, Phase.STOPPING)
        for each in named
        if each.epoch and (each.state.phase if each.state else Phase.STARTING) is phase
    ]
    if not running:
        what = f"instance {params.slot} of {name}" if params.slot else name
        raise Refused("conflict", f"{what} is not running: muster explain {name}")
    return running
