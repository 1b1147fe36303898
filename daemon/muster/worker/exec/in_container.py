"""Runs a command in a container.

**Without a terminal,** its OCI runtime runs it, because `podman exec` loses output. With
Podman 4.3, a slow reader misses the last bytes of a command that has not read all its input, and
the exit code is 0 all the same. The command gets the `process` of the container's own OCI
configuration, so it has the same user, variables, capabilities and security profiles.

**With a terminal,** Podman runs it, because crun 1.8 does not pass a new window size on.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import AsyncIterator
from typing import Final

import trio
from msgspec.structs import replace

from muster.base.linux import memfd_create
from muster.worker.containers.podman import Podman
from muster.worker.host.host_command import KILLED_FIRST, ProcessSpec
from muster.worker.instances import CannotStart
from muster_protocol.worker.exec import ExecWanted

INSPECT: Final = "{{.State.Status}};{{.Id}};{{.OCIRuntime}};{{.OCIConfigPath}}"


@contextlib.asynccontextmanager
async def in_container(
    podman: Podman, name: str, request: ExecWanted
) -> AsyncIterator[ProcessSpec]:
    """The host's command for the container `name`. Errors: CannotStart, OSError."""
    try:
        words = [word.decode() for word in request.argv]
    except UnicodeDecodeError as error:
        raise CannotStart("a container takes only arguments in UTF-8") from error
    if request.terminal is not None:
        user = [f"--user={request.user}"] if request.user else []
        options = ("--interactive", "--tty", "--detach-keys=", f"--env=TERM={request.term}", *user)
        yield podman.command("exec", *options, name, *words)
        return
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
    process |= {"args": words, "terminal": False, "oomScoreAdj": KILLED_FIRST}
    if request.user:
        process["user"] = await _look_up(podman, name, request.user)
        # The runtime then sets that user's HOME.
        process["env"] = [each for each in process.get("env", ()) if not each.startswith("HOME=")]
        bounding = process.get("capabilities", {}).get("bounding", [])
        held = [] if process["user"]["uid"] else bounding
        process["capabilities"] = {"bounding": bounding, "effective": held, "permitted": held}
    with os.fdopen(memfd_create("process"), "w", encoding="utf-8") as file:
        json.dump(process, file)
        file.flush()
        argv = (runtime, "exec", f"--process=/dev/fd/{file.fileno()}", container_id)
        command = podman.command("exec")
        environment = dict(command.environment)
        environment.pop("NOTIFY_SOCKET", None)  # a runtime would pass the worker's socket on
        yield replace(command, argv=argv, environment=environment, pass_fds=(file.fileno(),))


async def _look_up(podman: Podman, name: str, user: str) -> dict[str, object]:
    """A user of the container with its groups, as Podman resolves it. Errors: CannotStart."""
    output = await podman.demand("exec", f"--user={user}", name, "id", what=f"become {user}")
    if (ids := re.search(r"uid=(\d{1,10}).* gid=(\d{1,10})\S*( groups=\S*)?", output)) is None:
        raise CannotStart(f"cannot become {user}: the container's `id` names no user")
    groups = [int(group) for group in re.findall(r"[=,](\d{1,10})", ids[3] or "")]
    return {"uid": int(ids[1]), "gid": int(ids[2]), "additionalGids": groups}
