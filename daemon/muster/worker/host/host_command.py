"""Turn a program's task into a command of this host: user, environment, directory and secrets.

`processes` starts these commands.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import pwd
import shutil
import signal
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.paths import SYSTEM_ENVIRONMENTS, SYSTEM_SOCKET, tokens_socket
from muster.base.world import Clock
from muster.worker.host.blob_files import BlobDirectory
from muster.worker.host.environment_files import FILES, VENV, EnvironmentPaths, paths_of
from muster.worker.host.gpus import VISIBLE_DEVICES
from muster.worker.instances import CannotStart, not_allowed
from muster_protocol.programs import artifacts, crontab
from muster_protocol.programs.exchange import CheckProgram, RunInstance
from muster_protocol.programs.records import Task
from muster_protocol.programs.workloads import is_host_process

INHERITED_VARIABLES: Final = ("PATH", "LANG", "TZ", "MUSTER_SOCKET")
"""The worker's own variables that programs get. The others are about the worker."""

INSTANCE_VARIABLES: Final = ("MUSTER_EPOCH", "MUSTER_SLOT", "MUSTER_SECRETS")
"""Those that `Commands.of_instance` adds, apart from the token's."""

TOKEN_FILE: Final = "token"  # noqa: S105 (a file name)

NO_TOKEN: Final = "the leader cannot read its token: declare it again, then restart it"  # noqa: S105 (a message)

LOOKUP_RETRY_INTERVAL_S: Final = 10.0
"""How often to retry the lookup of a user or a home that was missing. Programs are checked as
often."""

GROUPS_TIMEOUT_S: Final = 1.0
"""A directory service that hangs delays a start by this time. The earlier groups count then."""

NO_SHELLS: Final = ("", "nologin", "false")
"""The shells of users who may not log in. Programs start others with $SHELL, such as ssh -J."""


class Account(msgspec.Struct, frozen=True):
    """A user of this host."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str
    shell: str
    directory: str
    """Where a command starts that names no directory: the home, or / if there is none."""
    binds_low_ports: bool = False
    """Its processes may listen on ports below 1024."""


class Accounts:
    """The users that the settings allow."""

    def __init__(self, allowed: Sequence[str]) -> None:
        """Look the users up. This blocks as long as a directory service needs, or the disk with
        their homes. `allowed`: their names; the first one is for commands that name no user."""
        self.allowed = allowed
        self._known = {name: _look_up(name) for name in allowed}

    @property
    def is_complete(self) -> bool:
        """False if a user or a home was missing. After a boot, a directory service may come late,
        or a network disk."""
        accounts = self._known.values()
        return all(account and account.directory == account.home for account in accounts)

    def refresh_groups(self, name: str) -> None:
        """Look up the groups of a user again; "": of the first one. This blocks, too. If its
        directory service is down, the user is not found, and keeps the earlier groups."""
        name = name or next(iter(self.allowed), "")
        if (account := self._known.get(name)) is not None and (found := _look_up(name)):
            self._known[name] = replace(account, groups=found.groups)

    def is_root(self, task: Task) -> bool:
        """Whether a command or an agent of this task runs as root. Such a process can move to
        another control group, as `su` does."""
        default = self.allowed[0] if self.allowed else ""
        users = (each.user or default for each in (task, *task.members) if is_host_process(each))
        return any((account := self._known.get(user)) and account.uid == 0 for user in users)

    def find(self, name: str) -> Account:
        """The user `name`, or the first allowed one if that is "". Errors: CannotStart."""
        if not self.allowed:
            raise CannotStart("this host runs no commands: its [worker] users is empty")
        name = name or self.allowed[0]
        if name not in self._known:
            raise CannotStart(not_allowed(name, "users", self.allowed))
        account = self._known[name]
        if account is None:
            raise CannotStart(f"there is no user {name}")
        if os.geteuid() not in (0, account.uid):
            raise CannotStart(f"the worker is not root, and cannot become user {name}")
        return account


def _look_up(name: str) -> Account | None:
    try:
        entry = pwd.getpwnam(name)
    except KeyError:
        return None
    groups = tuple(os.getgrouplist(name, entry.pw_gid))
    return Account(
        name=name,
        uid=entry.pw_uid,
        gid=entry.pw_gid,
        groups=groups,
        home=entry.pw_dir,
        shell="/bin/sh" if Path(entry.pw_shell).name in NO_SHELLS else entry.pw_shell,
        directory=entry.pw_dir if Path(entry.pw_dir).is_dir() else "/",
    )


KILLED_FIRST: Final = 1_000
"""The highest `oom_score_adj`."""


class ProcessSpec(msgspec.Struct, frozen=True, kw_only=True):
    """A command with its environment. `name`: for operators who inspect the host's processes."""

    name: str
    argv: Sequence[str]
    account: Account
    environment: Mapping[str, str]
    directory: str
    memory_bytes_max: int = 0
    cpus_max: float = 0.0
    pass_fds: tuple[int, ...] = ()
    """Descriptors that it inherits."""
    errors: int | None = None
    """Its standard error. Without one, it is the same as its output."""
    stdio: tuple[int, ...] = ()
    """Its input, output and errors, in place of the usual ones. A terminal becomes its controlling
    terminal."""
    stop_signal: int = 0
    """Asks the command itself to stop, which then ends its other processes. 0: all get SIGTERM."""
    payload: str = ""
    """A pattern for a control group below its own. It passes `stop_signal` on only once a program
    runs there."""
    is_tagged: bool = True
    """False: processes that leave its control group are not its own, and keep running
    (`process_tags`)."""
    waits_for_all: bool = False
    """Its background processes are not killed when it ends."""
    is_watchdog: bool = False
    """Its other processes must not run without it, so they are killed as soon as it ends."""
    oom_score_adj: int = 0
    """If memory runs out, the kernel kills a process with a higher one first. The worker's own is
    negative."""
    parent: Path | None = None
    """The control group above its own, if the worker has control groups."""


class Commands:
    """Makes the commands of tasks."""

    def __init__(
        self,
        accounts: Accounts,
        *,
        node: str,
        environ: Mapping[str, str],
        secrets: Path,
        data_below: str = "",
        control_socket: str = SYSTEM_SOCKET,
        environments: str = SYSTEM_ENVIRONMENTS,
    ) -> None:
        """`node`: the node's name. `environ`: the worker's own. `secrets`: a directory in memory,
        which this empties. `data_below`: as in the settings. `control_socket`: the daemon's.
        `environments`: the directory for programs with `deps`."""
        self.accounts = accounts
        """May be replaced."""
        self.node = node
        self.host_address = ""
        """The address at which the other hosts reach this one, once the daemon has reported it."""
        self.environments = Path(environments).absolute()
        self.data_below = data_below
        self.tokens_socket = Path(tokens_socket(control_socket))
        self._inherited = {name: environ[name] for name in INHERITED_VARIABLES if name in environ}
        self._secrets = secrets
        self._numbers = itertools.count()
        self._lookups = trio.CapacityLimiter(1)
        if secrets.exists():
            shutil.rmtree(secrets)
        secrets.mkdir(mode=0o700)
        secrets.chmod(0o711)  # The programs' users pass through, whatever the umask is.

    async def find_missing_users(self, clock: Clock) -> None:
        """Retry the lookup of what `Accounts` lack, until cancelled."""
        while True:
            await clock.sleep(LOOKUP_RETRY_INTERVAL_S)
            current = self.accounts
            if current.is_complete:
                continue
            look_up = functools.partial(Accounts, current.allowed)
            fresh = await trio.to_thread.run_sync(look_up, abandon_on_cancel=True)
            if self.accounts is current:  # otherwise, a reload has replaced them
                self.accounts = fresh

    async def refresh_groups(self, task: Task, clock: Clock) -> None:
        """Call this before a start, because somebody may have changed the groups of its user."""
        if is_host_process(task):
            refresh = functools.partial(self.accounts.refresh_groups, task.user)
            with clock.move_on_after(GROUPS_TIMEOUT_S):
                await trio.to_thread.run_sync(
                    refresh, abandon_on_cancel=True, limiter=self._lookups
                )

    def close(self) -> None:
        """Delete the directory of the secret files."""
        shutil.rmtree(self._secrets, ignore_errors=True)  # the next worker reports an error

    def _account(self, task: Task) -> Account:
        account = self.accounts.find(task.user)
        if task.not_as_root and account.uid == 0:
            raise CannotStart(
                f"it would run as {account.name}, but somebody with a limited `deploy` has changed "
                "it: an administrator has to declare it, or give it another --user"
            )
        return account

    def environment_paths(self, name: str, task: Task) -> EnvironmentPaths:
        """The directories of a program with `deps`. Errors: CannotStart."""
        assert task.deps is not None
        return paths_of(self.environments, self._account(task).uid, name, task.deps)

    def blob_directory(self, name: str, task: Task, digest: str) -> BlobDirectory:
        """Where a program has a blob. A container gets it as a mount. Errors: CannotStart."""
        uid = os.geteuid() if task.container is not None else self._account(task).uid
        return BlobDirectory(self.environments, uid, digest, name)

    def blob_files(self, name: str, task: Task, digest: str) -> Path:
        """The directory with the files of a blob. Errors: CannotStart."""
        return self.blob_directory(name, task, digest).files

    def make(self, name: str, task: Task, argv: Sequence[str]) -> ProcessSpec:
        """A command in the environment of a task. `name`: the program's. Errors: CannotStart."""
        account = self._account(task)
        environment = {
            # Python buffers what it writes into a pipe, and `muster logs` would show nothing.
            "PYTHONUNBUFFERED": "1",
            **self._inherited,
            "HOME": account.home,
            "USER": account.name,
            "LOGNAME": account.name,
            "SHELL": account.shell,
            **(crontab.DEFAULTS if task.like_cron else {}),
            # A check sees no GPU. `Gpus.held_by` names those of an instance.
            **({VISIBLE_DEVICES: ""} if task.gpus else {}),
            "MUSTER_HOST_ADDRESS": self.host_address,  # a declaration may already set it
            **task.environment,
            "MUSTER_PROGRAM": name,
            "MUSTER_NODE": self.node,
            **volume_variables(task, below=self.data_below),
        }
        for key, artifact in task.artifacts.items():
            path = self.blob_files(name, task, artifact.digest) / artifact.file
            environment[artifacts.variable_of(key)] = str(path)
        directory = task.directory or account.directory
        if task.deps is not None:
            paths = self.environment_paths(name, task)
            venv = paths.packages / VENV
            environment["VIRTUAL_ENV"] = str(venv)
            environment["PATH"] = f"{venv}/bin:{environment.get('PATH', os.defpath)}"
            if paths.project is not None:
                directory = str(paths.project / FILES)
        return ProcessSpec(
            name=name,
            argv=argv,
            account=account,
            environment=environment,
            directory=directory,
        )

    @contextlib.contextmanager
    def of_instance(self, run: RunInstance) -> Iterator[ProcessSpec]:
        """An instance's command, with its secret files until this ends. Errors: CannotStart."""
        command = self.make(run.name, run.task, run.task.command)
        variables = {"MUSTER_EPOCH": str(run.epoch), "MUSTER_SLOT": run.slot}
        with (
            self.secrets_of(run, command.account) as secrets,
            self.with_token(command, run) as command,
        ):
            if secrets:
                variables["MUSTER_SECRETS"] = secrets
            yield replace(
                command,
                environment={**command.environment, **variables},
                memory_bytes_max=run.task.memory_bytes_max,
                cpus_max=run.task.cpus_max,
                waits_for_all=run.task.like_cron,
                stop_signal=signal.SIGTERM if run.task.stops_its_children else 0,
            )

    @contextlib.contextmanager
    def with_token(
        self, command: ProcessSpec, order: RunInstance | CheckProgram
    ) -> Iterator[ProcessSpec]:
        """The command with its program's token until this ends, if the program has grants. Errors:
        CannotStart."""
        with self.token_of(order, command.account) as directory:
            variables = token_variables(directory, self.tokens_socket) if directory else {}
            yield replace(command, environment={**command.environment, **variables})

    def token_of(
        self, order: RunInstance | CheckProgram, account: Account
    ) -> contextlib.AbstractContextManager[str]:
        """The directory with `TOKEN_FILE` until this ends, or "". Errors: CannotStart."""
        return self._written(order.name, token_files(order), account)

    def secrets_of(
        self, run: RunInstance, account: Account
    ) -> contextlib.AbstractContextManager[str]:
        """The directory with an instance's secret files until this ends, or "". Errors:
        CannotStart."""
        return self._written(str(run.epoch), run.secrets, account)

    @contextlib.contextmanager
    def _written(self, label: str, files: Mapping[str, bytes], account: Account) -> Iterator[str]:
        if not files:
            yield ""
            return
        directory = self._secrets / f"{label}-{next(self._numbers)}"
        try:
            write_secrets(directory, files, account)
            yield str(directory)
        finally:
            shutil.rmtree(directory, ignore_errors=True)  # the next worker reports an error


def token_files(order: RunInstance | CheckProgram) -> dict[str, bytes]:
    """`TOKEN_FILE` with its content; nothing for a program without grants. Errors: CannotStart."""
    if order.task.may and not order.token:
        raise CannotStart(NO_TOKEN)
    return {TOKEN_FILE: order.token} if order.task.may else {}


def token_variables(directory: Path | str, socket: Path | str) -> dict[str, str]:
    """By these, a client finds the `TOKEN_FILE` in `directory`, and the daemon's tokens socket."""
    return {"MUSTER_TOKEN_FILE": f"{directory}/{TOKEN_FILE}", "MUSTER_SOCKET": str(socket)}


def volume_variables(task: Task, *, below: str = "") -> dict[str, str]:
    """MUSTER_DATA, MUSTER_DATA_2 and so on: the directories of a task's volume."""
    return {
        "MUSTER_DATA" if number == 1 else f"MUSTER_DATA_{number}": below + directory
        for number, directory in enumerate(task.volume, start=1)
    }


def write_secrets(directory: Path, secrets: Mapping[str, bytes], account: Account) -> None:
    """Write secret files into a new directory, or in place of the old one. The directory above must
    be the worker's own: a program could swap a link in, and have root write anywhere. Errors:
    CannotStart."""
    try:
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir(mode=0o700)
        for name, content in secrets.items():
            if "/" in name or name in ("", ".", ".."):
                raise CannotStart(f"{name!r} cannot be the name of a secret file")
            file = os.open(directory / name, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o400)
            with os.fdopen(file, "wb") as writing:
                os.fchown(file, account.uid, account.gid)
                writing.write(content)
        os.chown(directory, account.uid, account.gid)
    except OSError as error:
        raise CannotStart(f"cannot write its secret files: {error.strerror}") from error
