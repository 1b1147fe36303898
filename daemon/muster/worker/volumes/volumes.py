"""The volumes of programs: what this host has of them, and who may use them.

Processes of `muster.volumes` do the work, so a large volume does not hold up the worker, whose
lease must be renewed. While a program runs here, `Replicator` sends its volume to other hosts.
While it does not, one process receives it. That one ends before the program starts.
"""

from __future__ import annotations

import array
import contextlib
import functools
import hashlib
import itertools
import math
import os
import socket
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.process_tree import Source
from muster.base.world import Clock
from muster.runtime.lines import Frames
from muster.volumes.btrfs.image import why_no_image
from muster.volumes.btrfs.mounting import release_all, top_of
from muster.volumes.folders import IMAGE, folder_of
from muster.volumes.messages import Begin, Report, TakeSnapshot
from muster.worker import systemctl
from muster.worker.instances import (
    NOT_STARTED,
    STOPPED_EARLY,
    ExitStatus,
    OrderedInstance,
    not_allowed,
)
from muster.worker.volumes.conversions import Converter
from muster.worker.volumes.failed_disks import FailedDisks
from muster.worker.volumes.snapshots import (
    BACKOFF,
    PROGRESS_TIMEOUT_S,
    START_POLL_INTERVAL_S,
    Connected,
    Replicator,
    started,
)
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import LocalError
from muster_protocol.health.signs import format_value
from muster_protocol.programs.exchange import (
    CheckProgram,
    DataKnown,
    DataOrder,
    DataStreamWanted,
    HealthChecked,
    HostData,
    RunInstance,
)
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import LIVE, DataRules, Task
from muster_protocol.programs.rules.paths import container_mounts, overlap
from muster_protocol.programs.wording import say
from muster_protocol.types import NodeId
from muster_protocol.worker.checks import FIT_INTERVAL_S
from muster_protocol.worker.messages import DATA_STREAMS, DataStream

CONNECT_TIMEOUT_S: Final = 15.0
"""How long to wait for a connection. The daemon says after 13 s why there is none."""

RETAIN_TIMEOUT_S: Final = 60.0
"""How long a new version waits for its snapshot. It may be the fix for a program in trouble."""

RESCUE_ATTEMPTS: Final = 5
"""How often a host tries to send a volume from a failed disk, before a replica may replace it. An
attempt that fails because of the other host says nothing about the disk, and does not count."""


class Volumes:
    """The volumes of this host, by program."""

    def __init__(
        self,
        section: WorkerSection,
        *,
        clock: Clock,
        report: Callable[[DataKnown], object],
        request_stream: Callable[[DataStreamWanted], bool],
    ) -> None:
        """`report` gets what this host has, for the leader. `request_stream` asks the daemon for a
        connection to another host, and returns False if there is no daemon."""
        self.section = section
        """Replaced when the settings are reloaded."""
        self._clock = clock
        self._report = report
        self._request_stream = request_stream
        self._known: dict[str, HostData] = {}
        self._checks: dict[str, CheckProgram] = {}
        """The newest one of each program whose volume was inspected."""
        self._checked_at: dict[str, float] = {}
        self._progress_at: dict[str, float] = {}
        """The last heartbeat of the process that inspects a volume."""
        self._running: dict[str, Replicator] = {}
        self._converters: dict[str, Converter] = {}
        self._receiving: dict[str, trio.CancelScope] = {}
        self._sending: dict[str, tuple[CheckProgram, trio.CancelScope]] = {}
        """The volumes of programs that do not run, on their way to other hosts."""
        self._readers: dict[trio.CancelScope, str] = {}
        self._awaited_streams: dict[tuple[NodeId, str], trio.MemorySendChannel[Connected]] = {}
        self._has_images = False
        self._disks = FailedDisks(clock)

    def close(self) -> None:
        """Unmount the images, after all processes have ended. Blocks. Errors: OSError."""
        if self._has_images:
            release_all(self.section.data_below)

    def _update(self, name: str, data: HostData | None) -> None:
        """Record what this host has of a program's volume, and report it to the leader."""
        self._known.pop(name, None)
        if data is not None:
            self._known[name] = data
        self._publish()

    def _publish(self) -> None:
        self._report(DataKnown(tuple(map(self._disks.described, self._known.values()))))

    def _apply_report(self, name: str, report: Report) -> None:
        data = self._known.get(name)
        if report.why_not:  # the volume is unchanged
            if data is not None:
                data = replace(data, problem=report.why_not)
        else:
            data = HostData(
                name,
                report.mark,
                report.wall,
                report.size_bytes,
                aside=report.aside,
                verified=report.verified,
                edits=report.edits,
                is_original=report.is_original,
                is_changed=report.is_changed,
                outside=report.outside,
                warning=report.warning,
                is_over_limit=report.is_over_limit,
                pruned=report.pruned,
                image_bytes=report.image_bytes,
            )
        self._update(name, data if report.exists else None)

    # --- checks -------------------------------------------------------------------------------

    async def inspect(self, check: CheckProgram) -> Reason:
        """Find out what this host has, unless that is known. Returns why it takes no replica."""
        name = check.name
        previous = self._checks.get(name)
        others = check.other_volumes
        check = replace(check, send=None, other_volumes={})
        if previous and previous.task.volume != check.task.volume and name not in self._running:
            self._end_transfers(name)
            self._update(name, None)
            del self._checks[name]
        if reason := self._why_not_here(check.task) or await self._why_in_use(check, others):
            return Plain(reason)
        before = self._disks.error(name)
        image = top_of(check.task.data, self.section.data_below)
        await self._disks.probe(name, self.paths(check.task), image)
        if (disk_error := self._disks.error(name)) != before:
            self._publish()
        try:
            result = await self._inspect_files(
                check, is_new=previous != check or before != disk_error
            )
        except OSError as error:
            result = Plain(f"cannot inspect {check.task.data}: {error}")
        if disk_error:
            return Plain(f"the disk of {check.task.data} has failed: {disk_error}")
        return result

    async def _inspect_files(self, check: CheckProgram, *, is_new: bool) -> Reason:
        """`is_new`: the last inspection was about something else. Errors: OSError."""
        name = check.name
        exists = any([await trio.Path(each).exists() for each in self.paths(check.task)])
        first = Path(self._directory(check.task))
        if await trio.Path(folder_of(first), IMAGE).exists():
            exists = True
            self._has_images = True
        known = self._known.get(name)
        has_changed = is_new or exists != (known is not None)
        if known is not None:  # somebody may have fixed its problem, or deleted what was set aside
            aside_exists = [await trio.Path(each.path).exists() for each in known.aside]
            has_changed |= bool(known.problem) or not all(aside_exists)
            # The leader has paused its checks, as between two runs of a job. Check for edits.
            paused_s = self._clock.now() - self._checked_at.get(name, 0.0)
            has_changed |= known.mark.number == LIVE and paused_s > 1.5 * FIT_INTERVAL_S
        # The process takes 0.15 s of CPU.
        if has_changed and not self._has_reporter(name):
            report = await self._run_process(
                "look",
                name,
                check.task,
                Begin(
                    more=self.paths(check.task)[1:],
                    below=self.section.data_below,
                    takes_progress=True,
                ),
            )
            if report.why_not:
                return Plain(report.why_not)
            if not self._has_reporter(name):
                self._apply_report(name, report)
        self._checks[name] = check
        self._checked_at[name] = self._clock.now()
        reason = await self._why_no_image(check, first)
        if converter := self._converters.get(name):
            self._has_images |= bool(check.task.data_engine)
            return converter.check(check, reason)
        return Plain(reason)

    async def _why_no_image(self, check: CheckProgram, first: Path) -> str:
        converter = self._converters.get(check.name)
        if check.rules is None or (converter and converter.is_copying(check)):
            return ""
        return await trio.to_thread.run_sync(why_no_image, first, check.rules.size_bytes)

    async def inspect_again(self, name: str) -> None:
        """Inspect a stopped program's volume again, because it was edited."""
        self._checked_at[name] = -math.inf
        if name in self._checks:
            await self.inspect(self._checks[name])

    def is_inspecting(self, name: str) -> bool:
        """Whether the inspection of a large volume makes progress. Until it ends, this host may
        have edits."""
        return self._clock.now() - self._progress_at.get(name, -math.inf) < PROGRESS_TIMEOUT_S

    def _has_reporter(self, name: str) -> bool:
        """Whether another process reports what this host has."""
        return name in self._known and name in (*self._receiving, *self._running, *self._sending)

    def _why_not_here(self, task: Task) -> str:
        """Why the administrator does not allow a program's volume; "" if it is allowed."""
        for directory in task.volume:
            path = Path(os.path.normpath(directory))  # without ..
            if not any(path.is_relative_to(allowed) for allowed in self.section.data):
                return not_allowed(directory, "data", self.section.data)
        return ""

    async def _why_in_use(self, check: CheckProgram, others: Mapping[str, Sequence[str]]) -> str:
        """The leader compares the names of directories. Only a host knows where its links lead.
        `others`: as `CheckProgram.other_volumes`."""
        below = self.section.data_below
        active = {
            name: each.task.volume
            for name, each in self._checks.items()
            if name in self._running or name in self._receiving
        }
        in_use = {name: [below + x for x in each] for name, each in {**others, **active}.items()}
        if check.name in in_use or not in_use:
            return ""
        find = functools.partial(_same_directory, self.paths(check.task), in_use)
        return await trio.to_thread.run_sync(find, abandon_on_cancel=True)

    def paths(self, task: Task) -> tuple[str, ...]:
        """The directories of a program on this host. Errors: LocalError if one is not allowed."""
        if reason := self._why_not_here(task):
            raise LocalError(reason)
        return tuple(self.section.data_below + directory for directory in task.volume)

    def is_running(self, name: str) -> bool:
        """Whether the program runs here, or sends its final snapshot."""
        return name in self._running

    def source(self, name: str) -> Source | None:
        """The processes of a program, unless it starts, stops or does not run here."""
        return self._running[name].source() if name in self._running else None

    @contextlib.contextmanager
    def reading(self, name: str) -> Iterator[trio.CancelScope]:
        """For an export. It is cancelled when the program has to wait for these files."""
        with trio.CancelScope() as scope:
            self._readers[scope] = name
            try:
                yield scope
            finally:
                del self._readers[scope]

    def _end_readers(self, name: str) -> None:
        for scope, read in self._readers.items():
            if read == name:
                scope.cancel()

    def _directory(self, task: Task) -> str:
        return self.section.data_below + task.data

    async def _run_process(
        self,
        kind: str,
        name: str,
        task: Task,
        begin: Begin,
        on_heartbeat: Callable[[Report], None] = lambda _: None,
    ) -> Report:
        """Run a process that sends one report besides its heartbeats, and return that."""
        try:
            async with started(kind, self._directory(task), begin) as process:
                while (report := await process.receive()).is_busy:
                    self._progress_at[name] = self._clock.now()
                    on_heartbeat(report)
                return report
        except OSError as error:
            return Report(why_not=f"cannot inspect {task.data}: {error}")

    async def begin(self, task: Task, rules: DataRules | None) -> Begin:
        """The first message for a process. Errors: LocalError with systemd's message."""
        section = self.section
        self._has_images |= bool(task.data_engine)
        users = tuple[str, ...]()
        tasks = (task, *task.members)
        containers = [each.container for each in tasks if each.container is not None]
        is_numeric = bool(containers)
        # Without root, everything belongs to the worker's user. A container has users of its own.
        if not os.geteuid() and not is_numeric:
            owner = task.members[0] if task.members else task
            users = (owner.user or next(iter(section.users), ""), *section.users)
        if users and task.unit:
            properties = await trio.to_thread.run_sync(systemctl.show, task.unit)
            users = (properties["User"] or "root", *section.users)
            # Its user exists only while it runs, and systemd gives it the files at each start.
            is_numeric = properties.get("DynamicUser") == "yes"
            if task.unit in section.units:
                # A unit of root may give its files to anybody, as web servers do. Other packages
                # have files of root beside those of their user.
                users = () if is_numeric or users[0] == "root" else (*users, "root")
        volumes = [volume for container in containers for volume in container.volumes]
        return Begin(
            users=users,
            more=tuple(section.data_below + directory for directory in task.more_data),
            is_numeric=is_numeric,
            below=section.data_below,
            shared=(*task.mounts, *(each.split(":")[1] for each in volumes if ":" in each)),
            scrub_every_s=section.scrub_every_s,
            scrub_bytes_per_s=section.scrub_mb_per_s * 1e6,
            container_mounts=container_mounts(task),
            engine=task.data_engine,
            rules=rules or DataRules(),
        )

    # --- connections --------------------------------------------------------------------------

    async def connect(self, node: NodeId, name: str) -> Connected:
        """A connection to another host's worker."""
        send, receive = trio.open_memory_channel[Connected](1)
        self._awaited_streams[node, name] = send
        try:
            if self._request_stream(DataStreamWanted(node, name)):
                with self._clock.move_on_after(CONNECT_TIMEOUT_S):
                    return await receive.receive()
        finally:  # a connection that comes after a cancellation has to be closed
            if self._awaited_streams.get((node, name)) is send:
                del self._awaited_streams[node, name]
            with contextlib.suppress(trio.WouldBlock):
                if (late := receive.receive_nowait()[1]) is not None:
                    late.close()
        return DataStream(node, name, why_not="musterd does not answer on this host"), None

    async def take_connection(self, frames: Frames) -> None:
        """Take a connection to another host from the daemon. If that host sends a volume, use it
        to the end. Errors: RemoteError, trio.BrokenResourceError."""
        stream = DATA_STREAMS.decode(await frames.receive() or b"")
        begin = Begin()
        name = stream.name
        reason = stream.why_not
        if not stream.is_sender:
            try:
                begin = await self._begin_receiving(stream)
            except LocalError as error:
                reason = str(error)
        await frames.send(encode(replace(stream, key=b"", why_not=reason)))
        connection = None if reason else await receive_socket(frames.stream)
        if stream.is_sender and (waiter := self._awaited_streams.pop((stream.node, name), None)):
            waiter.send_nowait((stream, connection))
        elif connection is not None:
            with connection:  # its request may be withdrawn by now
                if not stream.is_sender and name in self._checks:
                    await self._receive(name, begin, connection)

    async def _begin_receiving(self, stream: DataStream) -> Begin:
        """Errors: LocalError if this host takes no snapshots of that program now."""
        check = self._checks.get(stream.name)
        if stream.name in self._running:
            raise LocalError(f"{stream.name} runs there")
        if check is None:
            raise LocalError("it has not inspected its volume yet")
        if reason := self._why_not_here(check.task):
            raise LocalError(reason)
        return replace(await self.begin(check.task, check.rules), key=stream.key)

    async def _receive(self, name: str, begin: Begin, connection: socket.socket) -> None:
        """Take snapshots until the connection ends, or the program is about to start here."""
        task = self._checks[name].task
        self._end_transfers(name)
        # Nobody waits for the final snapshot of a job, and on btrfs an export holds nothing up.
        if not task.once and not task.data_engine:
            self._end_readers(name)
        with trio.CancelScope() as scope:
            self._receiving[name] = scope
            try:
                async with started("receive", self._directory(task), begin, connection) as process:
                    while True:
                        report = await process.receive()
                        if not report.is_awaited:
                            self._apply_report(name, report)
                        elif not task.once:
                            self._end_readers(name)
            except OSError:
                pass  # the process has ended, and said why
            finally:
                if self._receiving.get(name) is scope:
                    del self._receiving[name]

    def _end_transfers(self, name: str) -> None:
        """The next process waits for the volume's lock until a receiver has ended."""
        if name in self._receiving:
            self._receiving.pop(name).cancel()
        if name in self._sending:
            self._sending.pop(name)[1].cancel()

    # --- programs that do not run -------------------------------------------------------------

    def send(self, checks: Sequence[CheckProgram], nursery: trio.Nursery) -> None:
        for name, (check, _) in list(self._sending.items()):
            if check not in checks:
                self._sending.pop(name)[1].cancel()
        for check in checks:
            if check.name in self._known and check.name not in (*self._sending, *self._running):
                self._end_transfers(check.name)
                scope = trio.CancelScope()
                self._sending[check.name] = check, scope
                nursery.start_soon(self._hand_over, check, scope)

    async def _hand_over(self, check: CheckProgram, scope: trio.CancelScope) -> None:
        assert check.send is not None
        with scope:
            await trio.lowlevel.checkpoint()
            data = self._known[check.name]
            update = functools.partial(self._update, check.name)
            replicator = Replicator(
                data, check.send, clock=self._clock, connect=self.connect, on_change=update
            )
            try:
                directory = self.paths(check.task)[0]
                base = check.send.base
                begin = replace(
                    await self.begin(check.task, check.rules), term=base.term, base=base
                )
            except LocalError as error:
                update(replace(data, problem=str(error)))
            else:
                while not await replicator.hand_over(directory, begin):
                    has_failed = self._disks.error(check.name)
                    if has_failed and replicator.may_be_at_fault:
                        self._disks.failed_rescues[check.name] += 1
                    if self._disks.failed_rescues[check.name] >= RESCUE_ATTEMPTS:
                        self._disks.give_up(check.name)
                        self._publish()
                    await self._clock.sleep(BACKOFF.first_s if has_failed else BACKOFF.max_s)

    # --- instances -------------------------------------------------------------------------------

    async def run(
        self,
        instance: OrderedInstance,
        run_processes: Callable[[], Awaitable[ExitStatus]],
        *,
        killed: Callable[[], object],
    ) -> ExitStatus:
        """Run an instance, and replicate its volume to other hosts until they have all that it
        wrote. `run_processes` runs it until none of its processes is left, and `killed` is called
        then."""
        run = instance.run
        name = run.name
        order = run.data or DataOrder()
        replicator = Replicator(
            HostData(name),
            order,
            source=lambda: instance.source,
            clock=self._clock,
            connect=self.connect,
            on_change=functools.partial(self._update, name),
        )
        self._running[name] = replicator
        converter = Converter(run.task.data_engine, replicator.source, self._clock)
        self._converters[name] = converter
        try:
            self._end_transfers(name)
            self._end_readers(name)
            try:
                begin = replace(await self.begin(run.task, order.rules), term=run.epoch)
            except LocalError as error:
                return ExitStatus(NOT_STARTED, Plain(str(error)))
            report = await self._prepare(instance, replace(begin, base=order.base))
            if report is None:
                return ExitStatus(NOT_STARTED, STOPPED_EARLY)
            self._apply_report(name, replace(report, edits=0))
            if report.why_not:
                return ExitStatus(NOT_STARTED, Plain(report.why_not))
            begin = replace(begin, base=order.base, base_edits=report.edits, base_wall=report.wall)
            async with trio.open_nursery() as nursery:
                directory = self._directory(run.task)
                nursery.start_soon(replicator.run, self._known[name], directory, begin)
                async with trio.open_nursery() as converting:
                    converting.start_soon(converter.run, directory, begin)
                    status = await run_processes()
                    killed()
                    replicator.end()
                    converting.cancel_scope.cancel()
                if converter.is_ready and not self._is_replicated(name, run.epoch):
                    nursery.cancel_scope.cancel()  # the final snapshot would be a full copy
            return status
        finally:
            del self._running[name]
            del self._converters[name]

    async def _prepare(self, instance: OrderedInstance, begin: Begin) -> Report | None:
        """Copying the files may take hours. None: the instance has had to stop meanwhile."""
        run = instance.run
        begin = replace(begin, takes_progress=True, task_digest=_digest_of(run))
        copying = trio.CancelScope()

        def on_heartbeat(report: Report) -> None:
            written = format_value(report.size_bytes, "bytes")
            read = format_value(report.read_bytes, "bytes")
            detail = f"copying and verifying its files: {written} written, {read} read"
            note = say(Code.LOADING, detail=detail)
            instance.report(HealthChecked(run.epoch, note, is_preparing=True))
            if instance.stopping.is_set():
                copying.cancel()

        with copying:
            report = await self._run_process("prepare", run.name, run.task, begin, on_heartbeat)
            instance.report(HealthChecked(run.epoch, "", is_preparing=True))
            return report
        self._checks.pop(run.name, None)  # the next check finds out how far it has come
        return None

    async def retain_before(self, instance: OrderedInstance, update: RunInstance) -> str:
        """With `--data-keep`, retain a snapshot before a running group replaces members. Returns
        why that has failed; "" if it has not."""
        reason = await self._retain(instance, update)
        if reason and (replicator := self._running.get(update.name)):
            replicator.warn(f"a new version has started without a snapshot before it: {reason}")
        return reason

    async def _retain(self, instance: OrderedInstance, update: RunInstance) -> str:
        rules = update.data.rules if update.data else None
        if rules is None or not any(rules.keep or ()) or not update.marks_versions:
            return ""
        with self._clock.move_on_after(RETAIN_TIMEOUT_S):
            while not (source := instance.source):
                if instance.stopping.is_set() or not self.is_running(update.name):
                    return ""  # the next start retains one
                await self._clock.sleep(START_POLL_INTERVAL_S)
            try:
                begin = await self.begin(update.task, rules)
                begin = replace(begin, task_digest=_digest_of(update))
                async with started("update", self._directory(update.task), begin) as process:
                    await process.send(
                        TakeSnapshot(0, source if isinstance(source, int) else str(source))
                    )
                    return (await process.receive()).why_not
            except (LocalError, OSError) as error:
                return str(error)
        return f"it took more than {RETAIN_TIMEOUT_S:.0f} s"

    def _is_replicated(self, name: str, epoch: int) -> bool:
        replicas = self._known[name].replicas
        return any(each.mark.term == epoch and not each.why_not for each in replicas)

    def follow(self, name: str, order: DataOrder | None) -> None:
        if name in self._running:
            self._running[name].follow(order)


def _digest_of(run: RunInstance) -> str:
    """The version's number would not do, because each restart raises it. A new health check takes
    effect without a start."""
    if not run.marks_versions:
        return ""
    content = msgspec.msgpack.encode(replace(run.task, health=None), order="sorted")
    return hashlib.blake2b(content, digest_size=8).hexdigest()


async def receive_socket(stream: trio.SocketStream) -> socket.socket:
    """The socket that comes with the next byte. Errors: trio.BrokenResourceError if none comes."""
    descriptors = array.array("i")
    size = socket.CMSG_SPACE(descriptors.itemsize)
    _, ancillary, _, _ = await stream.socket.recvmsg(1, size, socket.MSG_CMSG_CLOEXEC)
    if not ancillary:
        raise trio.BrokenResourceError("the daemon has sent no socket")
    descriptors.frombytes(ancillary[0][2])
    return socket.socket(fileno=descriptors[0])


def _same_directory(volume: Sequence[str], in_use: Mapping[str, Sequence[str]]) -> str:
    """Name a program that has one of these directories under another path; "" if none has."""
    for name, others in in_use.items():
        for ours, theirs in itertools.product(volume, others):
            if not overlap(ours, theirs) and overlap(*map(os.path.realpath, (ours, theirs))):
                return f"{name} has its data in {theirs}, and {ours} leads there too"
    return ""
