"""The rules for what one instance or one member runs."""

from __future__ import annotations

import re
import shlex
from collections.abc import Sequence
from itertools import pairwise
from typing import Final

from muster_protocol.base.addresses import parse_endpoint
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import INGRESS_COMMAND, Health, Task
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason
from muster_protocol.programs.rules.containers import why_no_container
from muster_protocol.programs.rules.paths import why_no_files, why_no_volume
from muster_protocol.types import parse_interface

ENGINE: Final = re.compile(r"(.*/)?(docker|podman)(-compose)?")
ENGINE_FLAGS: Final = ("-D", "--debug", "--tls", "--tlsverify", "-r", "--remote", "--verbose")
"""Their usual options without a value. After any other option, a word may be its value."""

PLAIN_CONTAINER: Final = re.compile(
    r"(\S*/)?(docker|podman)(-compose)?(\s+(-\S+|container|compose))*\s+(run|start|up)\b"
)
"""The commands of `starts_container` that are always refused. Earlier releases took those with an
option's value before the verb, so `stricter` handles these."""

LEAVES_CONTAINER: Final = (
    "docker and podman leave a container behind: name its `image` or `unit` instead"
)

BY_SYSTEMD: Final = re.compile(r"(\S*/)?(systemd-run\b(?!.* --scope\b)|machinectl\b.* shell\b)")
"""A command that lets systemd start another one, which goes on when this one is killed."""

SHELL_OPERATORS: Final = frozenset(("|", "||", "&&", "&", "<", ">", ">>"))
"""Words that mean something to a shell only. `;` is missing, because `find -exec` needs it."""

UNIT_FILE_FIELDS: Final = (
    "user",
    "directory",
    "environment",
    "memory_bytes_max",
    "cpus_max",
    "secrets",
)
"""Fields of a task that an existing unit has in its own file."""


def why_no_task(task: Task) -> str:
    """Why a task can never run, as a program or as a member."""
    command = task.command
    environment = task.environment
    texts = (*command, *task.where, task.user, *environment, *environment.values())
    options = {
        "directory": (task.directory or "/",),
        "data": task.volume,
        "needs-mount": task.mounts,
    }
    paths = {path: option for option, values in options.items() for path in values}
    relative = [f"--{option} {path}" for path, option in paths.items() if not path.startswith("/")]
    program = command[0] if command else ""
    is_relative = "/" in program and not program.startswith("/") and task.container is None
    # The command is then only its arguments, such as a script for `sh -c`.
    has_entrypoint = task.container is not None and (
        bool(task.container.entrypoint) or program.startswith("-")  # an option for the image's own
    )
    return first_broken(
        (any("\0" in text for text in (*texts, *paths)), "there is a zero byte in it"),
        (any(not name or "=" in name for name in environment), "a variable's name is wrong"),
        (relative, f"{', '.join(relative)}: a path must begin with /"),
        broken_if(why_no_volume(task)),
        (
            is_relative and not (task.directory or (task.deps and task.deps.project)),
            f"{program}: give the whole path, because any host may run it",
        ),
        broken_if(why_no_container(task)),
        broken_if(why_no_files(task)),
        broken_if("" if has_entrypoint else _why_no_command(command)),
        (
            task.unit and any(getattr(task, name) for name in UNIT_FILE_FIELDS),
            "a unit has its own user, directory, environment, limits and secrets",
        ),
        broken_if(_why_no_kill_mode(task)),
        (
            task.health and task.health.from_image and task.container is None,
            "only a container has the health check of an image: name its `image`, or a command",
        ),
        (
            task.health and not _is_check(task.health),
            "a health check is a URL such as http://127.0.0.1:8000/, HOST:PORT, or a command",
        ),
    ) or _why_no_addresses(task)


def _why_no_kill_mode(task: Task) -> str:
    if task.stops_its_children and (task.container or not task.command):
        return "only a command of the host has a `kill-mode`"
    return ""


def _why_no_command(command: Sequence[str]) -> str:
    if not command:
        return ""
    line = " ".join(command)
    is_one_text = len(command) == 1 and len(line.split()) > 1
    return first_broken(
        (not command[0].strip(), "the command is empty: give it a value"),
        (PLAIN_CONTAINER.match(line), LEAVES_CONTAINER),
        (
            BY_SYSTEMD.match(line),
            "systemd would start it apart from muster: name the command itself, and its `user`",
        ),
        (
            is_one_text or not SHELL_OPERATORS.isdisjoint(command),
            f"no shell reads the command: use sh -c {shlex.quote(line)}",
        ),
    )


def starts_container(argv: Sequence[str]) -> bool:
    """Whether this is a command of docker or podman that leaves a container behind when it is
    killed."""
    if not argv or ENGINE.fullmatch(argv[0]) is None:
        return False
    for before, word in pairwise(argv):
        if word in ("run", "start", "up"):
            return True
        is_value = before.startswith("-") and "=" not in before and before not in ENGINE_FLAGS
        if not (is_value or word.startswith("-") or word in ("container", "compose")):
            break
    return False


def _why_no_addresses(task: Task) -> str:
    """Published ports, routes and DNS know one address, so other programs have no second one."""
    reason = first_reason(map(_why_no_address, task.addresses))
    if reason or not task.second_address:
        return reason
    versions = [parse_interface(each).version for each in task.addresses]
    return first_broken(
        (
            not (task.where or task.command == INGRESS_COMMAND),
            "only the ingress, or an address with `where`, has a `second-address`",
        ),
        (versions != [4, 6], "`second-address` is an IPv6 address beside an IPv4 `address`"),
    )


def _why_no_address(text: str) -> str:
    try:
        address = parse_interface(text)
    except UsageError as error:
        return str(error)
    is_special = address.is_loopback or address.is_multicast or address.is_unspecified
    what = "it is a loopback, multicast or unspecified address"
    return f"{address.ip} cannot move: {what}" if is_special else ""


def _is_check(health: Health) -> bool:
    if health.from_image:
        return not (health.command or health.target)
    if health.command or not health.target:
        has_program = bool(health.command and health.command[0].strip())
        return has_program and not health.target and "\0" not in "".join(health.command)
    scheme, separator, rest = health.target.rpartition("://")
    if separator:
        return scheme in ("http", "https") and rest[:1] not in ("", "/")
    try:
        return parse_endpoint(rest, default_port=0).port > 0
    except UsageError:
        return False
