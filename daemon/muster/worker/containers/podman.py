"""Runs short commands of Podman, and removes containers in the background.

Podman's commands get no process tag: the first one starts `aardvark-dns`, which serves all
containers of the host, and ends with the last one.

Podman still knows a container that was killed, with its mounts and published ports. The worker
removes it after the end has been reported, because a command of Podman takes 0.1 to 1 s, and may
hang. The next container of the same name waits for that. `leftovers` removes what a dead worker has
left.
"""

from __future__ import annotations

import collections
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import trio

from muster.base.world import Clock
from muster.worker.containers.image_cache import ImageCache
from muster.worker.host.host_command import Accounts, ProcessSpec
from muster.worker.host.processes import Processes
from muster.worker.instances import NOT_STARTED, CannotStart
from muster.worker.leftovers import PODMAN_TIMEOUT_S, REMOVE, REMOVE_ATTEMPTS

PODMAN: Final = "podman"

PULL_TIMEOUT_S: Final = 3_600.0

OUTPUT_BYTES_MAX: Final = 64 * 1024
"""Enough for the index of an image with all architectures."""


class Podman:
    """Podman on this host."""

    def __init__(
        self, processes: Processes, environ: Mapping[str, str], clock: Clock, *, used: Path
    ) -> None:
        """`environ`: the worker's own. `used`: see `leftovers.PODMAN_USED`."""
        self._used = used
        self.environment = {**environ, "HOME": "/root"}  # logins to registries are there
        self._processes = processes
        self._images = ImageCache(self.ask, clock)
        self._removing: dict[str, trio.Event] = {}
        self._pulls: dict[str, trio.Lock] = collections.defaultdict(trio.Lock)

    async def run(self) -> None:
        """Run the tasks of `nursery`, until cancelled."""
        async with trio.open_nursery() as self.nursery:
            await self._images.find_index()
            await trio.sleep_forever()

    def why_not(self) -> str:
        """Why this host runs no containers; "" if it does."""
        if not self._processes.hold_containers:
            return "containers need a worker under systemd, and control groups of version 2 alone"
        if shutil.which(PODMAN, path=self.environment.get("PATH")) is None:
            return "Podman is missing: apt install podman"
        return ""

    def command(self, *argv: str) -> ProcessSpec:
        """A command of Podman. Errors: CannotStart."""
        try:
            self._used.touch()
        except OSError as error:
            raise CannotStart(f"cannot write {self._used}: {error.strerror}") from error
        return ProcessSpec(
            name=PODMAN,
            argv=(PODMAN, *argv),
            account=Accounts(["root"]).find(""),
            environment=self.environment,
            directory="/",
            is_tagged=argv[0] == "exec",  # a health check must end at its timeout
        )

    async def ask(self, *argv: str, timeout_s: float = PODMAN_TIMEOUT_S) -> tuple[int, str]:
        """Run a short command. Returns its exit code, and the beginning of what it wrote."""
        try:
            return await self._processes.run_short(
                self.command(*argv), timeout_s=timeout_s, bytes_max=OUTPUT_BYTES_MAX
            )
        except CannotStart as error:  # also if it does not end in time
            return NOT_STARTED, str(error)

    async def demand(self, *argv: str, what: str) -> str:
        """Run a command that must succeed. `what`: its purpose. Errors: CannotStart."""
        code, output = await self.ask(*argv)
        if code:
            raise CannotStart(f"cannot {what}: {last_line(code, output)}")
        return output

    async def inspect_image(self, image: str, template: str) -> str | None:
        """None if this host lacks the image. Errors: CannotStart if Podman fails otherwise, as on a
        full disk. Only `image exists` has an exit code that says which it is."""
        code, output = await self._images.ask("image", "inspect", "--format", template, image)
        if code == NOT_STARTED:
            raise CannotStart(output)
        if code and (await self.ask("image", "exists", image))[0] != 1:
            raise CannotStart(f"cannot inspect {image}: {last_line(code, output)}")
        return None if code else output

    async def has_image(self, image: str) -> bool:
        """False also if Podman fails."""
        code, _ = await self._images.ask("image", "exists", image)
        return not code

    async def pull(self, image: str) -> None:
        """A second pull of an image waits, and then finds its layers. Errors: CannotStart."""
        async with self._pulls[image]:
            code, output = await self.ask("pull", "--quiet", image, timeout_s=PULL_TIMEOUT_S)
        if code:
            reason = f"cannot pull {image}: {last_line(code, output)}"
            # Reasons are truncated.
            raise CannotStart(re.sub(r"(sha256:\w{12})\w+", r"\1…", reason))

    def remove_soon(self, name: str) -> None:
        """Remove a container in the background."""
        self._removing[name] = trio.Event()
        self.nursery.start_soon(self._remove, name)

    async def removed(self, name: str) -> None:
        """Wait until no removal of this container is under way."""
        while name in self._removing:
            await self._removing[name].wait()

    async def _remove(self, name: str) -> None:
        for _ in range(REMOVE_ATTEMPTS):
            code, _ = await self.ask(*REMOVE, name)
            if not code:
                break
        self._removing.pop(name).set()


def last_line(code: int, output: str) -> str:
    """Why a command has failed. Podman's warnings come before its error."""
    return output.rpartition("\n")[2].removeprefix("Error: ") or f"exit code {code}"
