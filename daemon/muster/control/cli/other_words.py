"""The words of docker, kubectl, systemctl, Nomad and etcdctl, with what they mean in muster.

They are suggestions, and no aliases, because their options differ.
"""

from __future__ import annotations

from typing import Final

_COMMANDS: Final = {
    "ps": "get pods pod services service deployments containers container jobs job",
    "run": "deploy create submit launch",
    "run --replace": "update edit patch set",
    "run --replace --replicas N": "scale autoscale",
    "run --replace --pull": "pull",
    "run --push": "push",
    "run --route": "expose",
    "apply": "up compose stack build",
    "apply --dry-run": "diff plan",
    "explain": "describe show",
    "logs": "log tail attach journal",
    "exec": "shell ssh",
    "stop": "kill down pause disable",
    "start": "unpause enable",
    "rm": "destroy del prune purge",
    "history": "rollout revisions",
    "rollback": "undo revert",
    "members": "nodes node host",
    "drain": "cordon taint",
    "undrain": "uncordon",
    "status": "cluster-info cluster health",
    "top": "stats",
    "page": "dashboard ui",
    "data": "volume volumes cp",
    "blobs": "image images",
    "names": "port ports endpoints",
    "run --secret": "secret secrets",
    "init": "swarm",
    "kv put": "put",
}

COMMAND_FOR: Final = {word: ours for ours, words in _COMMANDS.items() for word in words.split()}

_VERBS: Final = (
    ("put", "set", "write", "create", "add"),
    ("get", "show", "read", "cat", "inspect", "describe", "status"),
    ("ls", "list", "keys", "status"),
    ("del", "delete", "rm", "remove", "revoke"),
    ("send", "publish", "pub"),
    ("tail", "watch", "subscribe", "sub"),
    ("stop", "down"),
    ("revive", "restart"),
)
"""Verbs with a similar meaning. A command has at most a few of each row."""


def verbs_like(word: str) -> tuple[str, ...]:
    """The verbs that may be meant by this one, the likeliest first."""
    return next((row for row in _VERBS if word in row), ())
