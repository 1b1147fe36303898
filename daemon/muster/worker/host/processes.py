"""Start commands, and end them with all their processes.

**All processes.** Under systemd, each command has a cgroup of its own (`cgroups`). Elsewhere, as in
`muster dev`, a small process above the command keeps hold of them (`subreaper`). A PID namespace
would do that too, but a program would see another /proc, and mounts of its own.

**The start never waits for the program's files.** They may lie on a network disk that hangs, and a
blocked worker loses its lease. So the worker starts `env`, which changes the directory and becomes
the program.

**Short commands start in a thread.** A start waits until the child has joined its cgroup and got
the processor, which takes seconds on a throttled host, and many checks may be due at once. The
kernel signals a subreaper when that thread ends, but the subreaper sees that the worker lives.
"""

from __future__ import annotations

import contextlib
import fcntl
import functools
import math
import os
import resource
import shlex
import signal
import subprocess
import termios
from collections.abc import AsyncIterator, Callable, Sequence
from pathlib import Path
from typing import Final

import trio

from muster.base import libc
from muster.base.linux import pidfd_open
from muster.base.process_tree import Source, processes_in
from muster.base.subreaper_start import ENV, become_subreaper, under_subreaper
from muster.base.world import Clock
from muster.worker.host.cgroups import MOUNTS, Cgroups
from muster.worker.host.host_command import Account, ProcessSpec
from muster.worker.instances import CannotStart, CommandTimedOut, ExitStatus, already_set
from muster_protocol.programs.reasons import Plain

STRAGGLER_TIMEOUT_S: Final = 1.0
"""When a command ends, its other processes have this time to end, too."""

CLEANUP_TIMEOUT_S: Final = 10.0
"""The time for a command that ends its other processes itself, as Podman does."""

PAYLOAD_TIMEOUT_S: Final = 10.0
"""For so long after its start, a command's stop signal waits for its `ProcessSpec.payload`."""

PAYLOAD_POLL_INTERVAL_S: Final = 0.05

IN_BACKGROUND: Final = (
    "it went on in the background, and was ended: start it in the foreground, so that muster sees "
    "when it ends (nginx -g 'daemon off;', sshd -D, redis-server --daemonize no)"
)

UNTAGGED: Final = (
    "this host runs nothing as root: such a program may leave processes behind, and muster finds "
    "them only if the kernel has time namespaces (`unshare --time true` works)"
)

EXIT_POLL_INTERVAL_S: Final = 0.1
"""Without a pidfd, the worker notices the end of a process within this time."""

OUTPUT_BYTES_MAX: Final = 1_000

FILES_LIMIT: Final = resource.getrlimit(resource.RLIMIT_NOFILE)
"""How many files this process may have open, and so may programs."""

LINE_BYTES_MAX: Final = 65_536
"""`follow` keeps so much of a line."""


class RunningCommand:
    """A `RunningInstance`. `output`: what all its processes write."""

    def __init__(
        self,
        spec: ProcessSpec,
        tree: ProcessTree,
        output: trio.lowlevel.FdStream,
        clock: Clock,
        *,
        stragglers_s: float = STRAGGLER_TIMEOUT_S,
    ) -> None:
        self.spec = spec
        self.output = output
        self.source = tree.source
        self.is_up = already_set()
        self._tree = tree
        self._clock = clock
        self._stragglers_s = stragglers_s
        self._is_stopping = False
        self.has_exited = False
        """The command itself has ended, but perhaps not all its processes."""
        self._is_closed = False
        self._guests: dict[RunningCommand, trio.Event] = {}
        """Each event is set when that guest has left."""

    @property
    def is_ending(self) -> bool:
        """Whether it has to stop, or has exited."""
        return self._is_stopping or self.has_exited

    @contextlib.asynccontextmanager
    async def hosting(self, guest: RunningCommand) -> AsyncIterator[None]:
        """Kill another command when this one exits, or at the end of the block. `wait` does not
        return before that, so leave the block as soon as the guest has ended."""
        self._guests[guest] = trio.Event()
        try:
            self._share_memory()
            yield
        finally:
            await guest.end()
            self._guests.pop(guest).set()
            self._share_memory()

    def _share_memory(self) -> None:
        if isinstance(self._tree, _CgroupTree):
            self._tree.share(has_guests=bool(self._guests))

    async def end(self) -> None:
        """Kill what is left of it, and wait for that, even if the caller is cancelled."""
        self.output.close()
        if self._is_closed:
            return
        with trio.CancelScope(shield=True):
            if isinstance(self._tree, _CgroupTree):
                await self._tree.kill_strays()
            self.kill()
            await self.wait()

    def ask_to_stop(self) -> None:
        self._is_stopping = True
        self._tree.ask_to_stop()

    def kill(self) -> None:
        self._is_stopping = True
        self._tree.kill()
        for guest in self._guests:
            guest.kill()

    async def wait(self) -> ExitStatus:
        code = await self._tree.first_ended()
        self.has_exited = True
        if self.spec.is_watchdog:
            self.kill()
        for guest in self._guests:
            guest.kill()
        for has_left in list(self._guests.values()):
            await has_left.wait()
        reason = ""
        with self._clock.move_on_after(self._stragglers_s) as grace:
            await self._tree.all_ended()
        # The command has ended, but processes that it started in the background have not.
        if grace.cancelled_caught and not self._is_stopping:
            reason = "" if code else IN_BACKGROUND  # a crash leaves processes behind, too
            self._tree.kill()
        await self._tree.all_ended()
        self._is_closed = True
        return ExitStatus(code, Plain(self._tree.close() or reason))


class Processes:
    """Starts commands on this host."""

    def __init__(self, *, clock: Clock, lock: int, cgroups: Cgroups | None) -> None:
        """`lock`: a descriptor that stays open as long as a process is left. `cgroups`: None if
        there are none for this worker."""
        self._clock = clock
        self._lock = lock
        self._cgroups = cgroups
        self._starting = trio.CapacityLimiter(1)
        """A fork holds the interpreter's lock, so several at once would starve the event loop."""
        _, files_max = FILES_LIMIT  # each instance takes four
        resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    @property
    def limits(self) -> tuple[str, ...]:
        """The limits that this worker can set: "memory", "cpu"."""
        return self._cgroups.limits if self._cgroups is not None else ()

    @property
    def have_cgroups(self) -> bool:
        """False: each command has a subreaper instead."""
        return self._cgroups is not None

    @property
    def hold_containers(self) -> bool:
        """Whether Podman can keep a container in the group of its instance: it looks for version 2
        in the usual place only."""
        return (
            self._cgroups is not None
            and self._cgroups.root.is_relative_to(MOUNTS[0])
            and (not self._cgroups.root.is_relative_to(MOUNTS[1]))
        )

    def start(self, command: ProcessSpec) -> RunningCommand:
        """Start a command. Errors: CannotStart."""
        if self._cgroups and not self._cgroups.tags.are_possible and command.account.uid == 0:
            raise CannotStart(UNTAGGED)
        output, writing = os.pipe2(os.O_CLOEXEC)
        os.fchmod(writing, 0o666)  # whoever the command becomes may open /dev/stderr
        try:
            if self._cgroups is not None:
                tree: ProcessTree = _CgroupTree(command, writing, self._cgroups, self._clock)
            else:
                tree = _SubreaperTree(command, writing, self._lock)
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            # ValueError: a zero character in an argument, or a name that no variable can have
            os.close(output)
            raise CannotStart(f"cannot start {command.argv[0]}: {error}") from error
        finally:
            os.close(writing)
        stragglers_s = CLEANUP_TIMEOUT_S if command.stop_signal else STRAGGLER_TIMEOUT_S
        if command.waits_for_all:
            stragglers_s = math.inf
        stream = trio.lowlevel.FdStream(output)
        return RunningCommand(command, tree, stream, self._clock, stragglers_s=stragglers_s)

    async def _start_in_thread(self, command: ProcessSpec) -> RunningCommand:
        """A caller that is cancelled meanwhile still gets the command. Errors: CannotStart."""
        return await trio.to_thread.run_sync(self.start, command, limiter=self._starting)

    async def follow(self, command: ProcessSpec, on_line: Callable[[str], object]) -> ExitStatus:
        """Run a command to its end, and pass its newest line on. Errors: CannotStart."""
        running = await self._start_in_thread(command)
        output = b""
        try:
            async with running.output:
                async for chunk in running.output:
                    output = (output + chunk)[-LINE_BYTES_MAX:]
                    line = output.removesuffix(b"\n").rpartition(b"\n")[2]
                    on_line(line.decode(errors="replace"))
        except BaseException:
            running.kill()
            raise
        finally:
            with trio.CancelScope(shield=True):
                status = await running.wait()
        return status

    async def run_short(
        self, command: ProcessSpec, *, timeout_s: float, bytes_max: int = OUTPUT_BYTES_MAX
    ) -> tuple[int, str]:
        """Run a short command to its end. Returns its exit code, and the beginning of what it
        wrote. Errors: CannotStart, also if it does not end in time."""
        running = await self._start_in_thread(command)
        try:
            with self._clock.move_on_after(timeout_s):  # a process in a container may hold the pipe
                output = await _read(running.output, bytes_max)
                return (await running.wait()).code, output
        finally:
            await running.end()
        text = shlex.join(command.argv).removeprefix("/bin/sh -c ")
        raise CommandTimedOut(f"{text} did not end within {timeout_s:g} s")


class _CgroupTree:
    """All processes of one command, in a cgroup."""

    def __init__(self, command: ProcessSpec, output: int, cgroups: Cgroups, clock: Clock) -> None:
        self._clock = clock
        self._stop_signal = command.stop_signal
        self._payload = command.payload
        self._must_signal = trio.Event()
        self._has_killed_command = False
        self._group = cgroups.make(
            command.name,
            memory_bytes=command.memory_bytes_max,
            cpus=command.cpus_max,
            parent=command.parent,
        )
        self.source: Source = self._group.path
        """For `usage.Meter`."""
        try:
            self._process = self._start(command, output)
        except BaseException:
            self._group.remove()
            raise

    def _start(self, command: ProcessSpec, output: int) -> subprocess.Popen[bytes]:
        with (self._group.path / "cgroup.procs").open("wb") as joining:
            become = functools.partial(
                _become, command.account, joining.fileno(), command.oom_score_adj
            )
            start = functools.partial(_popen, _argv(command), command, output, become)
            return self._group.tag.start(start) if command.is_tagged else start()

    async def first_ended(self) -> int:
        """Wait for the end of the command itself. Returns its exit code, or minus the signal."""
        if not self._payload:
            return await _ended(self._process)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._signal_when_ready)
            code = await _ended(self._process)
            nursery.cancel_scope.cancel()
        return code

    async def _signal_when_ready(self) -> None:
        """Too early, the signal would end Podman in the middle of its work."""
        deadline = self._clock.now() + PAYLOAD_TIMEOUT_S
        await self._must_signal.wait()
        with self._clock.move_on_at(deadline):
            while not any(map(_runs_program, self._group.path.glob(self._payload))):
                await self._clock.sleep(PAYLOAD_POLL_INTERVAL_S)
            await self._clock.sleep(PAYLOAD_POLL_INTERVAL_S)  # Podman learns of that, too
        self._process.send_signal(self._stop_signal)

    async def all_ended(self) -> None:
        """Wait until no process is left."""
        await self._group.emptied(self._clock)

    def ask_to_stop(self) -> None:
        if self._stop_signal == signal.SIGKILL:  # the command could not pass it on
            self.kill()
        elif self._payload:
            self._must_signal.set()
        elif self._stop_signal:
            self._process.send_signal(self._stop_signal)
        else:
            self._group.signal(signal.SIGTERM)

    def kill(self) -> None:
        self._has_killed_command |= self._process.returncode is None
        self._group.kill()

    def share(self, *, has_guests: bool) -> None:
        """Choose whether the kernel kills single processes or all, if memory runs out."""
        self._group.share(has_guests=has_guests)

    async def kill_strays(self) -> None:
        """Kill what it has started in a container. If the runtime died first, these processes
        would see a regular end of their input."""
        if await self._group.kill_strays():
            with self._clock.move_on_after(STRAGGLER_TIMEOUT_S):  # Podman deletes its record
                await self.all_ended()

    def close(self) -> str:
        """Free the resources when no process is left. Returns why the kernel killed them; "" if it
        did not."""
        has_sigkill = self._process.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)
        reason = self._group.why_killed(has_sigkill=has_sigkill and not self._has_killed_command)
        self._group.remove()
        return reason


class _SubreaperTree:
    """The processes of a command, below a subreaper."""

    def __init__(self, command: ProcessSpec, output: int, lock: int) -> None:
        self._stop_signal = signal.SIGTERM
        if command.stop_signal == signal.SIGTERM:
            self._stop_signal = signal.SIGUSR2  # the subreaper then spares the other processes
        self._report, writing = os.pipe2(os.O_CLOEXEC)
        become = functools.partial(_become_subreaper, command.account, os.getpid())
        try:
            argv = under_subreaper(_argv(command), report=writing, lock=lock)
            self._process = _popen(argv, command, output, become, (writing, lock))
            self.source = self._process.pid
        except BaseException:
            os.close(self._report)
            raise
        finally:
            os.close(writing)

    async def first_ended(self) -> int:
        await trio.lowlevel.wait_readable(self._report)
        code = os.read(self._report, 16)
        if code:
            return int(code)
        return await _ended(self._process)  # somebody has killed the subreaper

    async def all_ended(self) -> None:
        await _ended(self._process)

    def ask_to_stop(self) -> None:
        self._process.send_signal(self._stop_signal)

    def kill(self) -> None:
        self._process.send_signal(signal.SIGUSR1)

    def close(self) -> str:
        os.close(self._report)
        return ""


ProcessTree = _CgroupTree | _SubreaperTree


def _runs_program(group: Path) -> bool:
    """Whether a container's control group has more than the process with which runc starts it."""
    with contextlib.suppress(OSError):  # one has just ended
        names = (Path(f"/proc/{pid}/comm").read_bytes() for pid in processes_in(group))
        return any(not name.startswith(b"runc:") for name in names)
    return False


def _argv(command: ProcessSpec) -> tuple[str, ...]:
    # `env` would take a path with = for a variable, and run the next word.
    shell = ("/bin/sh", "-c", 'exec "$0" "$@"') if "=" in command.argv[0] else ()
    return (ENV, "-C", command.directory, "--", *shell, *command.argv)


def _popen(
    argv: Sequence[str],
    command: ProcessSpec,
    output: int,
    become: Callable[[], None],
    pass_fds: Sequence[int] = (),
) -> subprocess.Popen[bytes]:
    errors = output if command.errors is None else command.errors
    stdin, stdout, stderr = command.stdio or (subprocess.DEVNULL, output, errors)

    def prepare() -> None:
        if command.stdio and os.isatty(0):
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)
        become()

    return subprocess.Popen(  # noqa: S603 (the users' commands are what this is for)
        argv,
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        env=command.environment,
        start_new_session=True,
        pass_fds=(*pass_fds, *command.pass_fds),
        preexec_fn=prepare,
    )


def _become(account: Account, joining: int | None = None, oom_score_adj: int = 0) -> None:
    """Runs in the child before it becomes the command. Only system calls are safe there, because
    another thread may have held a lock when the child was made."""
    if joining is not None:
        os.write(joining, b"0")
        # If memory runs out, the kernel should kill the command rather than the worker.
        os.write(os.open("/proc/self/oom_score_adj", os.O_WRONLY), b"%d" % oom_score_adj)
    if os.geteuid() == 0:
        os.setgroups(account.groups)
        os.setgid(account.gid)
        if account.binds_low_ports:
            libc.setuid_keeping(account.uid, libc.CAP_NET_BIND_SERVICE)
        else:
            os.setuid(account.uid)
    os.umask(0o022)
    resource.setrlimit(resource.RLIMIT_NOFILE, FILES_LIMIT)


def _become_subreaper(account: Account, worker: int) -> None:
    _become(account)
    become_subreaper(worker)


async def _ended(process: subprocess.Popen[bytes]) -> int:
    """Wait for the end of a process. Returns its exit code, or minus the signal."""
    while process.returncode is None:
        try:
            descriptor = pidfd_open(process.pid)
        except OSError:  # an old kernel, a seccomp filter, or no free descriptor
            await trio.sleep(EXIT_POLL_INTERVAL_S)
            process.poll()
            continue
        try:
            await trio.lowlevel.wait_readable(descriptor)
        finally:
            os.close(descriptor)
        process.wait()
    return process.returncode


async def _read(output: trio.lowlevel.FdStream, bytes_max: int) -> str:
    """The beginning of what a command writes. The rest is read and dropped, or the command would
    wait."""
    head = b""
    async for chunk in output:
        head = (head + chunk)[:bytes_max]
    return head.decode(errors="replace").strip()
