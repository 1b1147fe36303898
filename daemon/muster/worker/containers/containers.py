"""Containers, which Podman runs in the foreground as the commands of their instances.

`--cgroups split` keeps Podman, its monitor and the container in groups below that of the instance.
So the kernel limits, freezes and kills all of them together, and Podman is not needed for that.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.config.schema import WorkerSection
from muster.base.linux import memfd_create
from muster.volumes.image_paths import resolve
from muster.worker.containers.image_checks import check_of_image
from muster.worker.containers.image_lookups import ImageLookups
from muster.worker.containers.mounts import (
    Mounts,
    is_mounted,
    prepare_member_mounts,
    prepare_mounts,
)
from muster.worker.containers.networks import Networks
from muster.worker.containers.options import (
    hostname_of,
    hostname_options,
    image_of,
    run_arguments,
    split_variables,
    stop_signal,
    why_not_allowed,
)
from muster.worker.containers.podman import Podman, last_line
from muster.worker.containers.routed_ports import routed_ports
from muster.worker.host.gpus import why_no_cdi
from muster.worker.host.host_command import (
    Accounts,
    Commands,
    ProcessSpec,
    token_variables,
    volume_variables,
)
from muster.worker.instances import PAYLOAD, CannotStart
from muster.worker.leftovers import LABEL
from muster_protocol.errors import UsageError
from muster_protocol.programs.artifacts import variable_of
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.reasons import Code, Plain, Reason
from muster_protocol.programs.records import ConfigFile, Container, Health, Task
from muster_protocol.programs.secret_variables import secret_variables
from muster_protocol.programs.wording import say

SECRETS: Final = "/run/secrets"
"""Podman and Docker mount secrets here, too."""

ARTIFACTS: Final = "/run/muster-artifacts"

TOKEN_MOUNT: Final = "/run/muster-token"  # noqa: S105 (a path)
SOCKET_MOUNT: Final = "/run/muster-socket"
"""For a program with grants: the directories of its token, and of the daemon's tokens socket. A
mount of the socket itself would be dead after a restart of the daemon."""

RUN: Final = (
    "run",
    "--replace",
    "--cgroups=split",
    "--no-healthcheck",  # Podman would run it from a timer, outside the instance
    "--log-driver=none",  # the worker has the output
    "--sdnotify=ignore",  # the worker's socket is not for programs
    "--http-proxy=false",  # nor is its proxy, whose address may have a password
)

INSPECT: Final = (
    "signal={{.Config.StopSignal}};\nuser={{.Config.User}};\n"
    "id={{.ID}};\nhealth={{json .HealthCheck}};\n"
    "{{range $path, $_ := .Config.Volumes}}volume={{$path}};\n{{end}}"
)
"""Each fact is a line with an end: Podman's warnings come with them, and the output may be
truncated."""


class Image(msgspec.Struct, frozen=True):
    """What an image says about its containers."""

    stop_signal: int
    user: str
    volumes: tuple[str, ...]
    id: str = ""
    healthcheck: str = ""


class Containers:
    """The containers of this host, and their images."""

    def __init__(
        self, commands: Commands, podman: Podman, lookups: ImageLookups, networks: Networks
    ) -> None:
        self.lookups = lookups
        self.podman = podman
        self.networks = networks
        self._commands = commands
        self._images: dict[str, Image] = {}
        """By name, for those that are here."""
        self._pulls: dict[str, str] = {}
        """Why the last attempt to pull an image has failed; "" at first."""
        self._pulling: set[str] = set()
        self._has_path: dict[tuple[str, str], bool] = {}
        """Whether the image with this id has this working directory."""

    # --- images -------------------------------------------------------------------------------

    async def why_not(self, task: Task, section: WorkerSection) -> Reason:
        """Why this host cannot run a container, or give a group its network; "" if it can. If an
        image is missing, Podman pulls it meanwhile."""
        if task.container is None:
            return Plain(await self.networks.why_not())
        reason = why_not_allowed(task.container, section)
        if not reason or section.data_below:  # in a test cluster, no setting would help
            reason = self.podman.why_not() or reason
        if task.gpus and not reason:
            _, version = await self.podman.ask("--version")
            check = partial(why_no_cdi, podman=version)
            reason = await trio.to_thread.run_sync(check, abandon_on_cancel=True)
        if task.container.resolve:
            return Plain(reason or self.lookups.why_unresolved(task.container.image)) or say(
                Code.PULLING
            )
        return Plain(reason) or await self._why_no_image(task.container)

    async def _why_no_image(self, container: Container) -> Reason:
        image = image_of(container)
        try:
            output = await self.podman.inspect_image(image, INSPECT)
        except CannotStart as error:
            return Plain(str(error))
        if output is not None:
            self._images[image] = _image(output)
            return ""
        if container.pushed is not None:
            return Plain(f"it has not fetched the pushed image {container.image}")
        if image not in self._pulling:
            self._pulling.add(image)
            self.podman.nursery.start_soon(self._pull, image)
        return Plain(self._pulls.get(image, "")) or say(Code.PULLING)

    async def _pull(self, image: str) -> None:
        try:
            await self.podman.pull(image)
            self._pulls[image] = ""
        except CannotStart as error:
            self._pulls[image] = str(error)
        self._pulling.discard(image)

    # --- containers ---------------------------------------------------------------------------

    async def prepare(
        self, task: Task, name: str, section: WorkerSection, *, group_volume: tuple[str, ...] = ()
    ) -> Mounts:
        """Wait until the container `name` can start. `group_volume`: for a member, the directories
        of its group. Errors: CannotStart."""
        assert task.container is not None
        if reason := await self.why_not(task, section):
            raise CannotStart(reason)
        await self.podman.removed(name)
        image = self._images[image_of(task.container)]
        mount = partial(prepare_member_mounts, group_volume) if group_volume else prepare_mounts
        below = self._commands.data_below
        prepare = partial(mount, task, image.volumes, user=image.user, below=below)
        mounts = await trio.to_thread.run_sync(prepare, abandon_on_cancel=True)
        if await self._lacks_directory(task, image):
            # Podman refuses a missing directory. As an anonymous volume, it is new at each start.
            mounts = replace(mounts, options=(*mounts.options, f"--volume={task.directory}"))
        return mounts

    async def _lacks_directory(self, task: Task, image: Image) -> bool:
        """Whether neither the image nor a mount has the working directory. Errors: CannotStart."""
        path = task.directory
        if not path or ":" in path or is_mounted(task, image.volumes, path):
            return False  # with a colon, `--volume` would mount a path of the host
        if (image.id, path) not in self._has_path:
            output = await self.podman.demand("image", "mount", image.id, what="mount its image")
            try:
                exists = partial(_exists, Path(last_line(0, output)), path)
                self._has_path[image.id, path] = await trio.to_thread.run_sync(exists)
            finally:
                self.podman.nursery.start_soon(self.podman.ask, "image", "unmount", image.id)
        return not self._has_path[image.id, path]

    def image_id(self, task: Task) -> str:
        """The id of the image that `prepare` has found."""
        assert task.container is not None
        return self._images[image_of(task.container)].id

    def health_of(self, task: Task) -> Health | None:
        """The check for `health = "image"`, after `prepare`. Errors: CannotStart."""
        assert task.container is not None
        assert task.health is not None
        return check_of_image(task.health, self._images[image_of(task.container)].healthcheck)

    @contextlib.contextmanager
    def of_instance(
        self, run: RunInstance, name: str, *more: str, readable: Collection[str] = ()
    ) -> Iterator[ProcessSpec]:
        """The command that runs the container `name`. `more`: options. `readable`: secrets that
        each user in it may read. Errors: CannotStart."""
        container = run.task.container
        assert container is not None
        account = Accounts(["root"]).find("")
        socket = self._commands.tokens_socket
        try:
            of_secrets = secret_variables(container, run.secrets)
        except UsageError as error:
            raise CannotStart(str(error)) from error
        with (
            self._commands.secrets_of(run, account) as secrets,
            self._commands.token_of(run, account) as token,
            os.fdopen(memfd_create("environment"), "w", encoding="utf-8") as file,
        ):
            if secrets and readable:
                secrets = _share(Path(secrets), readable)
            variables = {
                "MUSTER_HOST_ADDRESS": self._commands.host_address,
                **run.task.environment,
                **of_secrets,
                "MUSTER_PROGRAM": run.name,
                "MUSTER_NODE": self._commands.node,
                "MUSTER_EPOCH": str(run.epoch),
                "MUSTER_SLOT": run.slot,
                **volume_variables(run.task),
                **({"MUSTER_SECRETS": SECRETS} if secrets else {}),
                **(token_variables(TOKEN_MOUNT, f"{SOCKET_MOUNT}/{socket.name}") if token else {}),
            }
            for key, artifact in run.task.artifacts.items():
                files = self._commands.blob_files(run.name, run.task, artifact.digest)
                more = (*more, f"--volume={files}:{ARTIFACTS}/{key}:ro")
                variables[variable_of(key)] = str(Path(ARTIFACTS, key, artifact.file))
            lines, others = split_variables(variables)
            file.write(lines)
            file.flush()
            options = [
                f"--name={name}",
                f"--label={LABEL}={run.name}",
                # Other users can read the arguments of a command.
                f"--env-file=/dev/fd/{file.fileno()}",
                *others,
                *([f"--volume={secrets}:{SECRETS}:ro,U"] if secrets else []),
                *([f"--volume={token}:{TOKEN_MOUNT}:ro,U"] if token else []),
                *([f"--volume={socket.parent}:{SOCKET_MOUNT}:ro"] if token else []),
                *hostname_options(container, hostname_of(run, run.task, self._commands.node)),
                *routed_ports(container, self._commands.host_address),
                *more,
            ]
            chosen = stop_signal(container.stop_signal) if container.stop_signal else 0
            try:
                yield replace(
                    self.podman.command(*RUN, *options, *run_arguments(run.task)),
                    name=run.name,
                    memory_bytes_max=run.task.memory_bytes_max,
                    cpus_max=run.task.cpus_max,
                    pass_fds=(file.fileno(),),
                    stop_signal=chosen or self._images[image_of(container)].stop_signal,
                    payload=PAYLOAD,
                )
            finally:
                self.podman.remove_soon(name)


def restricted_secrets(container: Container, secrets: Mapping[str, bytes]) -> list[ConfigFile]:
    """The secrets with `permissions`. Each is mounted over its file in `SECRETS`, because Podman
    gives that whole directory to the container's user."""
    files = (ConfigFile(path=f"{SECRETS}/{name}", content=secrets[name]) for name in secrets)
    return [file for file in files if file.path in container.permissions]


def _exists(root: Path, path: str) -> bool:
    """Whether a mounted image has a path. Errors: CannotStart."""
    try:
        return resolve(root, path).exists()
    except OSError as error:
        raise CannotStart(f"cannot look for {path} in its image: {error.strerror}") from error


def _share(private: Path, readable: Collection[str]) -> str:
    """Move secrets into a directory that only `private` protects, for an image that drops root.
    Errors: CannotStart."""
    inner = private / ".shared"
    try:
        files = list(private.iterdir())
        inner.mkdir()
        inner.chmod(0o755)
        for file in files:
            file.chmod(0o444 if file.name in readable else 0o400)
            file.rename(inner / file.name)
    except OSError as error:
        raise CannotStart(f"cannot write its secret files: {error.strerror}") from error
    return str(inner)


def _image(output: str) -> Image:
    """Parse the output of `INSPECT`."""
    facts = re.findall(r"^(signal|user|volume|id|health)=(.*);$", output, re.MULTILINE)
    return Image(
        stop_signal=stop_signal(dict(facts).get("signal", "")),
        user=dict(facts).get("user", ""),
        id=dict(facts).get("id", ""),
        healthcheck=dict(facts).get("health", ""),
        volumes=tuple(value for key, value in facts if key == "volume"),
    )
