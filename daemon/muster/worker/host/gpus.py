"""Finds the GPUs of this host, and gives each to one instance at a time.

The leader assigns no more instances than there are GPUs, but it does not know every process: one
that may overlap outlives its session. So an instance waits here until no process of a device's last
holder is left. Nothing is stored, because a worker starts only after the processes of the last one
have ended.

Devices are named by their UUIDs. CUDA and nvidia-smi may number them differently.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.logs import Logger
from muster.base.world import Clock
from muster.worker.instances import STOPPED_EARLY, CannotStart, OrderedInstance
from muster_protocol.backoff import ExponentialBackoff
from muster_protocol.programs.exchange import Gpu
from muster_protocol.programs.records import GPUS_MAX, Task
from muster_protocol.scheduler.gpus import why_too_few

VISIBLE_DEVICES: Final = "CUDA_VISIBLE_DEVICES"
AUTO: Final = "auto"

NVIDIA_SMI: Final = "nvidia-smi"
QUERY: Final = ("--query-gpu=uuid,name,memory.total", "--format=csv,noheader,nounits")
QUERY_TIMEOUT_S: Final = 20.0
"""Without persistence mode, the driver initializes each GPU for the query, which takes seconds."""

BACKOFF: Final = ExponentialBackoff(first_s=5.0, max_s=60.0)
"""The backoff after a failed query. At a boot, the driver may be ready later than the worker."""

ROW: Final = re.compile(r"^(GPU-[0-9A-Fa-f-]+), *(.*), *([^,\n]*?) *$", re.MULTILINE)
"""The memory is in MiB, or a text such as `[N/A]`. Warnings come in lines of their own."""

POLL_INTERVAL_S: Final = 0.1
"""How often an instance that waits for a device checks again."""

CDI_KIND: Final = "nvidia.com/gpu"
CDI_DIRECTORIES: Final = (Path("/etc/cdi"), Path("/var/run/cdi"))
"""Where Podman reads specifications of the Container Device Interface."""

CDI_DEVICE: Final = re.compile(r"""\bname"?: *["']?(GPU|MIG)-""")
NO_CDI: Final = (
    "Podman knows no GPU by its UUID: nvidia-ctk cdi generate --device-name-strategy=uuid "
    "--output=/etc/cdi/nvidia.yaml"
)

CDI_VERSION: Final = re.compile(r"""\bcdiVersion"?: *["']?(\d+)\.(\d+)""")
CDI_WITH_GIDS: Final = (0, 7)
"""This version has added `additionalGids`. Podman 4 ignores such a specification."""

OLD_PODMAN: Final = re.compile(r"\bversion [1-4]\.")
CDI_TOO_NEW: Final = (
    "is too new for Podman 4: nvidia-ctk cdi generate --device-name-strategy=uuid "
    "--feature-flag no-additional-gids-for-device-nodes --output="
)


class Gpus:
    """The GPUs that this host gives out."""

    def __init__(self, environ: Mapping[str, str], *, clock: Clock, logger: Logger) -> None:
        """`environ`: the worker's own."""
        self.devices: tuple[Gpu, ...] = ()
        self._environ = environ
        self._clock = clock
        self._logger = logger
        self._listed: dict[str, Gpu] = {}
        """The last answer of nvidia-smi, by UUID."""
        self._held: set[str] = set()
        self._setting: Sequence[str] = ()
        self._failure = ""
        """Why the last query has failed; "" if it has not."""
        self._queries = trio.CapacityLimiter(1)
        """An abandoned thread keeps its token, so a driver that hangs collects no processes."""

    async def discover(self, setting: Sequence[str]) -> None:
        """Find the devices for this value of `[worker] gpus`. If nvidia-smi fails, its last answer
        stays: it fails after each upgrade of the driver, while programs run on."""
        self._setting = setting
        self._failure = ""
        await self._refresh()

    async def retry(self, on_change: Callable[[], object]) -> None:
        """Repeat the query whenever the last one has failed, until cancelled."""
        backoff_s = BACKOFF.first_s
        while True:
            await self._clock.sleep(backoff_s)
            backoff_s = BACKOFF.after(backoff_s)
            if self._failure:
                before = self.devices
                await self._refresh()
                if self.devices != before:
                    on_change()

    async def _refresh(self) -> None:
        listed, failure = await self._query() if self._setting else ({}, "")
        if failure and failure != self._failure:
            self._logger.error("gpus.not-listed", why=failure)
        self._failure = failure
        self._listed = self._listed | listed if failure else listed
        setting = self._setting
        named = [uuid for uuid in setting if uuid != AUTO]
        for uuid in named:
            if listed and not failure and uuid.startswith("GPU-") and uuid not in listed:
                self._logger.warning("gpus.unknown", why=f"{NVIDIA_SMI} does not list {uuid}")
        uuids = dict.fromkeys([*(self._listed if AUTO in setting else ()), *named])
        self.devices = tuple(self._listed.get(uuid, Gpu(uuid)) for uuid in uuids)[:GPUS_MAX]

    async def _query(self) -> tuple[dict[str, Gpu], str]:
        program = shutil.which(NVIDIA_SMI, path=self._environ.get("PATH"))
        if program is None:
            return {}, ""
        # Not even SIGKILL ends a process that hangs in the driver, so its thread is abandoned.
        with self._clock.move_on_after(QUERY_TIMEOUT_S):
            return await trio.to_thread.run_sync(
                _list_devices, program, self._environ, abandon_on_cancel=True, limiter=self._queries
            )
        return {}, f"{NVIDIA_SMI} did not end within {QUERY_TIMEOUT_S:g} s"

    @contextlib.asynccontextmanager
    async def held_by(
        self, instance: OrderedInstance, note: Callable[[str], object]
    ) -> AsyncIterator[None]:
        """Give an instance its devices. Leave this block only when none of its processes is left.
        `note` gets lines for its log. Errors: CannotStart.

        The devices go into the environment of the instance's task. So its health command sees them,
        too, and an agent shares no process with its check or with another instance.
        """
        uuids = await self._until_free(instance, note)
        if uuids:
            task = instance.run.task
            environment = {**task.environment, VISIBLE_DEVICES: ",".join(uuids)}
            instance.run = replace(instance.run, task=replace(task, environment=environment))
            note(f"gets {', '.join(uuids)}")
        self._held.update(uuids)
        try:
            yield
        finally:
            self._held.difference_update(uuids)

    async def _until_free(
        self, instance: OrderedInstance, note: Callable[[str], object]
    ) -> list[str]:
        needed = instance.run.task.gpus
        if len(self._free()) < needed <= len(self.devices):
            note("waits for a GPU that another process still holds")
        while len(self._free()) < needed:
            if reason := why_too_few(needed=needed, installed=len(self.devices)):
                raise CannotStart(reason)
            await self._clock.sleep(POLL_INTERVAL_S)
            if instance.stopping.is_set():
                raise CannotStart(STOPPED_EARLY)
        return self._free()[:needed]

    def _free(self) -> list[str]:
        return [gpu.uuid for gpu in self.devices if gpu.uuid not in self._held]


def _list_devices(program: str, environ: Mapping[str, str]) -> tuple[dict[str, Gpu], str]:
    """Return the GPUs from nvidia-smi, and its error. One broken GPU may give both. Blocks."""
    try:
        ended = subprocess.run(  # noqa: S603 (our own argv)
            [program, *QUERY],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environ,
            errors="replace",
            timeout=QUERY_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return {}, f"cannot run {NVIDIA_SMI}: {error}"
    listed = {
        uuid: Gpu(uuid, name, int(mib) * 2**20 if mib.isdecimal() else 0)
        for uuid, name, mib in ROW.findall(ended.stdout)
    }
    if ended.returncode or not listed:
        reason = ROW.sub("", ended.stdout).strip().partition("\n")[0] or "it gave no reason"
        what = f"ended with exit code {ended.returncode}" if ended.returncode else "lists no GPU"
        return listed, f"{NVIDIA_SMI} {what}: {reason}"
    return listed, ""


def cdi_devices(task: Task) -> list[str]:
    """The devices that `Gpus.held_by` has given to a task, as `podman run --device` takes them."""
    uuids = task.environment[VISIBLE_DEVICES].split(",") if task.gpus else []
    return [f"{CDI_KIND}={uuid}" for uuid in uuids]


def why_no_cdi(directories: Sequence[Path] = CDI_DIRECTORIES, *, podman: str = "") -> str:
    """Why Podman cannot give GPUs to a container; "" if it can. `podman`: the output of
    `podman --version`. Blocks."""
    reason = NO_CDI
    for directory in directories:
        for path in (*directory.glob("*.yaml"), *directory.glob("*.json")):
            try:
                text = path.read_text(errors="replace")
            except OSError as error:
                reason = f"cannot read {path}: {error.strerror}"
                continue
            if CDI_KIND not in text or not CDI_DEVICE.search(text):
                continue
            version = CDI_VERSION.search(text)
            is_new = version is not None and (int(version[1]), int(version[2])) >= CDI_WITH_GIDS
            if not (is_new and OLD_PODMAN.search(podman)):
                return ""
            reason = f"{path} {CDI_TOO_NEW}{path}"
    return reason
