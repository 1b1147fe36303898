"""The arguments of `podman run` that a user has chosen, and those that a host has to allow."""

from __future__ import annotations

import json
import re
import signal
from collections.abc import Mapping
from fnmatch import fnmatchcase
from typing import Final

from muster.base.config.schema import WorkerSection
from muster.worker.host.blob_files import PUSHED
from muster.worker.host.cgroups import CPU_PERIOD_US, CPU_QUOTA_US_MIN
from muster.worker.host.gpus import cdi_devices
from muster.worker.instances import not_allowed
from muster_protocol.programs.exchange import RunInstance
from muster_protocol.programs.hostnames import default_hostname
from muster_protocol.programs.images import reference
from muster_protocol.programs.options import ROWS
from muster_protocol.programs.privileges import privileges
from muster_protocol.programs.records import REPLICAS_MAX, Container, Program, Task

CPUS_MIN: Final = CPU_QUOTA_US_MIN / CPU_PERIOD_US


def run_arguments(task: Task) -> tuple[str, ...]:
    """The options, the image and its arguments."""
    container = task.container
    assert container is not None
    values = {row.podman: row.value_in(Program(task=task)) for row in ROWS if row.podman} | {
        "--publish": container.publish if container.has_own_ports else (),
        "--device": tuple(cdi_devices(task)),
        # The container sees only its own group, and a JVM sizes its heap by that.
        "--memory-swap": task.memory_bytes_max,
        "--cpus": task.cpus_max and max(task.cpus_max, CPUS_MIN),
        "--entrypoint": container.entrypoint is not None and json.dumps(container.entrypoint),
        "--stop-signal": container.stop_signal and int(stop_signal(container.stop_signal)),
    }
    options = (
        name if each is True else f"{name}={each}"
        for name, value in values.items()
        if value
        for each in (value if isinstance(value, tuple) else (value,))
    )
    return (*options, image_of(container), *task.command)


def hostname_of(run: RunInstance, member: Task, node: str) -> str:
    """The default for a container of this instance. A slot is a number, or the id of `node`."""
    is_number = len(run.slot) <= len(str(REPLICAS_MAX))
    return default_hostname(member.name or run.name, run.slot if is_number else node)


def hostname_options(container: Container, default: str) -> tuple[str, ...]:
    """Podman lists a hostname in /etc/hosts, except in the network of the host."""
    if container.network == "host":
        return (f"--add-host={default}:127.0.0.1",) if container.hostname == default else ()
    # A host's containers.conf may share its name with all containers.
    return () if container.hostname else ("--uts=private", f"--hostname={default}")


def image_of(container: Container) -> str:
    """The image that this host runs: by its digest, if the version has one."""
    if container.pushed is not None:
        return container.pushed.id
    return reference(container.image, container.digest)


def why_not_allowed(container: Container, section: WorkerSection) -> str:
    """Why this host's settings refuse a container; "" if they allow it."""
    images = section.pushed_images if container.pushed else section.images
    if not any(fnmatchcase(container.image, pattern) for pattern in images):
        return not_allowed(
            container.image, "pushed_images" if container.pushed else "images", images
        )
    if not container.pushed and container.image.startswith(PUSHED):
        return f"{container.image} is the pushed image of a program: upload your own with `push`"
    allowed = section.privileges
    for privilege in privileges(container):
        if not any(fnmatchcase(privilege, pattern) for pattern in allowed):
            return not_allowed(privilege, "privileges", allowed)
    return ""


def split_variables(variables: Mapping[str, str]) -> tuple[str, list[str]]:
    """The text for `--env-file`, and options for the variables that it cannot hold. The file has no
    quotes, and Podman fills a line without = from the worker's own environment."""
    lines = []
    options = []
    for name, value in variables.items():
        if re.fullmatch(r"[^#\s]\S*", name) and not re.search(r"[\r\n]", value):
            lines.append(f"{name}={value}\n")
        else:
            options.append(f"--env={name}={value}")
    return "".join(lines), options


def container_name(*names: str) -> str:
    """The name of a container, such as muster-shop-0."""
    return re.sub(r"[^A-Za-z0-9_.-]", "_", "-".join(("muster", *names)))


def stop_signal(text: str) -> int:
    """The number of an image's signal, such as SIGQUIT, quit, 3 or SIGRTMIN+3. SIGTERM if it names
    none."""
    match = re.fullmatch(r"(?:SIG)?([A-Z][A-Z0-9]*)?([+-]?[0-9]+)?", text.upper())
    if match is None:
        return signal.SIGTERM
    number = signal.Signals.__members__.get(f"SIG{match[1]}", 0) + int(match[2] or 0)
    return number if number in signal.valid_signals() else signal.SIGTERM
