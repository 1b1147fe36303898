"""The names under which users know the fields of a program."""

from __future__ import annotations

from typing import Final

OPTIONS: Final = {
    "environment": "env",
    "secrets": "secret",
    "secrets_id": "secret",
    "memory_bytes_max": "memory",
    "cpus_max": "cpus",
    "needs": "gpus",
    "targets": "target",
    "mounts": "needs-mount",
    "stop_within_s": "stop-after",
    "start_within_s": "start-within",
    "healthy_within_s": "healthy-within",
    "limit_s": "time-limit",
    "delay_s": "random-delay",
    "waits": "if-running",
    "may_overlap": "when-alone",
    "labels": "label",
    "ports": "port",
    "container": "image",
    "files": "file",
    "has_network": "network",
    "restarts_alone": "restart",
    "awaits_health": "await-health",
    "more_data": "more data",
    "publish": "port (published)",
    "volumes": "volume",
    "aliases": "alias",
    "shm_bytes": "shm-size",
    "security_options": "security-opt",
    "pids_max": "pids-limit",
    "ulimits": "ulimit",
    "digest": "code",
    "kind": "class",
    "lock": "deps",
}
"""Fields that have other names than their options."""


def option_of(field: str) -> str:
    """The option that sets a field of a program or of its task."""
    return OPTIONS.get(field, field.replace("_", "-"))
