"""Runs a command in a container through its OCI runtime, such as crun, and without Podman.

The command gets the `process` of the container's own OCI configuration, so it has the same user,
variables, capabilities and security profiles.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

import msgspec
import trio
from msgspec.structs import replace

from muster.base.linux import memfd_create
from muster.worker.containers.podman import Podman
from muster.worker.host.host_command import ProcessSpec
from muster.worker.instances import CannotStart

INSPECT: Final = "{{.State.Status}};{{.Id}};{{.OCIRuntime}};{{.OCIConfigPath}}"


class OciContainer(msgspec.Struct, frozen=True):
    """A running container, as its runtime knows it."""

    podman: Podman
    id: str
    runtime: str
    process: dict[str, Any]

    @classmethod
    async def find(cls, podman: Podman, name: str) -> OciContainer:
        """Errors: CannotStart, OSError."""
        output = await podman.demand(
            "container", "inspect", "--format", INSPECT, name, what="find its container"
        )
        if (found := re.search(r"^running;(\w+);(.+?);(.+)$", output, re.MULTILINE)) is None:
            raise CannotStart("its container is not running")
        container_id, runtime, config = found.groups()
        try:
            process = json.loads(await trio.Path(config).read_bytes())["process"]
        except (ValueError, KeyError) as error:
            raise CannotStart(f"{config} is no OCI configuration") from error
        return cls(podman, container_id, runtime, process)

    @contextlib.contextmanager
    def running(self, words: Sequence[str], **changes: object) -> Iterator[ProcessSpec]:
        """The host's command that runs `words` inside. `changes`: to the fields of `process`.
        Errors: CannotStart, OSError."""
        with os.fdopen(memfd_create("process"), "w", encoding="utf-8") as file:
            json.dump(self.process | {"args": list(words), "terminal": False} | changes, file)
            file.flush()
            argv = self.runtime, "exec", f"--process=/dev/fd/{file.fileno()}", self.id
            command = self.podman.command("exec")
            environment = dict(command.environment)
            environment.pop("NOTIFY_SOCKET", None)  # a runtime would pass the worker's socket on
            yield replace(command, argv=argv, environment=environment, pass_fds=(file.fileno(),))
