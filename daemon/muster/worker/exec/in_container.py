"""Runs a command in a container.

**Without a terminal,** its OCI runtime runs it, because `podman exec` loses output. With
Podman 4.3, a slow reader misses the last bytes of a command that has not read all its input, and
the exit code is 0 all the same.

**With a terminal,** Podman runs it, because crun 1.8 does not pass a new window size on.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator

from muster.worker.containers.oci_runtime import OciContainer
from muster.worker.containers.podman import Podman
from muster.worker.host.host_command import KILLED_FIRST, ProcessSpec
from muster.worker.instances import CannotStart
from muster_protocol.worker.exec import ExecWanted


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
    container = await OciContainer.find(podman, name)
    process = container.process
    changes: dict[str, object] = {"oomScoreAdj": KILLED_FIRST}
    if request.user:
        changes["user"] = account = await _look_up(podman, name, request.user)
        # The runtime then sets that user's HOME.
        changes["env"] = [each for each in process.get("env", ()) if not each.startswith("HOME=")]
        bounding = process.get("capabilities", {}).get("bounding", [])
        held = [] if account["uid"] else bounding
        changes["capabilities"] = {"bounding": bounding, "effective": held, "permitted": held}
    with container.running(words, **changes) as command:
        yield command


async def _look_up(podman: Podman, name: str, user: str) -> dict[str, object]:
    """A user of the container with its groups, as Podman resolves it. Errors: CannotStart."""
    output = await podman.demand("exec", f"--user={user}", name, "id", what=f"become {user}")
    if (ids := re.search(r"uid=(\d{1,10}).* gid=(\d{1,10})\S*( groups=\S*)?", output)) is None:
        raise CannotStart(f"cannot become {user}: the container's `id` names no user")
    groups = [int(group) for group in re.findall(r"[=,](\d{1,10})", ids[3] or "")]
    return {"uid": int(ids[1]), "gid": int(ids[2]), "additionalGids": groups}
