"""`secret-env`: variables of a container whose values are secrets of its program."""

from __future__ import annotations

import re
from collections.abc import Mapping

from msgspec.structs import replace

from muster_protocol.base.features import URL_PARTS
from muster_protocol.errors import UsageError
from muster_protocol.programs.postgres.urls import with_parts
from muster_protocol.programs.records import Container, Task


def secret_variables(container: Container, secrets: Mapping[str, bytes]) -> dict[str, str]:
    """The values, without the line break at the end of a file. Podman takes a value with several
    lines only as an argument, which other users can read. Errors: UsageError."""
    variables = {}
    for variable, name in container.secret_env.items():
        if name not in secrets:
            raise UsageError(f"`secret-env` {variable}: it has no secret {name!r}")
        value = secrets[name].rstrip(b"\r\n").decode(errors="replace")
        if re.search("[\r\n\0\ufffd]", value):
            raise UsageError(f"`secret-env` {variable}: the secret {name} is not one line of text")
        variables[variable] = value
    return variables


def check_secret_variables(
    task: Task, secrets: Mapping[str, bytes], cluster_version: int = 0
) -> None:
    """Errors: UsageError if a container of this program could not get its variables."""
    if URL_PARTS.in_cluster(cluster_version):
        secrets = with_parts(secrets, lambda _: b"a certificate\nhas several lines")
        task = replace(task, secrets=tuple(secrets))
    for each in (task, *task.members):
        if each.container is not None and each.container.secret_env:
            entries = task.secrets_of("") | task.secrets_of(each.name)
            secret_variables(each.container, {file: secrets[entries[file]] for file in entries})
