"""Runs the commands of a health check in a container.

`podman exec` waits for Podman's locks. A pull or a load of any image can hold those for a minute,
and then healthy containers would restart. It also takes five times as much CPU time as the OCI
runtime. So the runtime takes over after the first success.

The two differ in details. For example, the runtime also waits for a check's background processes.
So until a command has succeeded through the runtime, only Podman can say that it fails.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Sequence
from typing import Final

from muster.worker.containers.oci_runtime import OciContainer
from muster.worker.containers.podman import Podman
from muster.worker.host.processes import Processes
from muster.worker.instances import CannotStart, CommandTimedOut

TRIALS_MAX: Final = 3
"""If the runtime has failed so often where Podman has succeeded, it is not tried again."""


class HealthCommands:
    """Those of one start of the container `name`."""

    def __init__(self, podman: Podman, processes: Processes, name: str) -> None:
        self._podman = podman
        self._processes = processes
        self._name = name
        self._container: OciContainer | None = None
        self._is_looking = False
        self._has_failed = False
        """The newest check through Podman has failed."""
        self._trials = 0
        self._proven: Sequence[str] = ()
        """The command that has succeeded through the runtime."""

    async def run(self, argv: Sequence[str], timeout_s: float) -> tuple[int, str]:
        """As `Processes.run_short`. Errors: CannotStart."""
        container = self._container
        if container is not None and argv == self._proven:
            return await self._through_runtime(container, argv, timeout_s)
        if container is None or self._has_failed or self._trials >= TRIALS_MAX:
            return await self._through_podman(argv, timeout_s)
        with contextlib.suppress(CannotStart):
            code, output = await self._through_runtime(container, argv, timeout_s)
            if not code:
                self._proven = argv
                return code, output
        code, output = await self._through_podman(argv, timeout_s)
        self._trials += not code
        return code, output

    async def _through_podman(self, argv: Sequence[str], timeout_s: float) -> tuple[int, str]:
        self._has_failed = True
        command = self._podman.command("exec", self._name, *argv)
        code, output = await self._processes.run_short(command, timeout_s=timeout_s)
        self._has_failed = bool(code)
        if not (code or self._is_looking):
            self._is_looking = True
            self._podman.nursery.start_soon(self._find_container)
        return code, output

    async def _through_runtime(
        self, container: OciContainer, argv: Sequence[str], timeout_s: float
    ) -> tuple[int, str]:
        try:
            with container.running(argv) as command:
                return await self._processes.run_short(command, timeout_s=timeout_s)
        except CommandTimedOut as error:
            text = shlex.join(argv)
            raise CommandTimedOut(f"{text} did not end within {timeout_s:g} s") from error
        except OSError as error:
            raise CannotStart(f"cannot start {argv[0]}: {error.strerror}") from error

    async def _find_container(self) -> None:
        try:
            self._container = await OciContainer.find(self._podman, self._name)
        except (CannotStart, OSError):  # Podman goes on, and its next success leads here again
            self._is_looking = False
