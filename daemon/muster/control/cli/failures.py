"""The causes of failures that a command handles specially.

Released daemons and workers send only a text for these. This module parses it, so that no command
depends on the wording.
"""

from __future__ import annotations

import enum

from muster_protocol.volumes import archives


class FailureKind(enum.Enum):
    """Why a request has failed."""

    UNKNOWN_NAME = enum.auto()
    """There is no such program or agent."""
    TRANSFER_INTERRUPTED = enum.auto()
    """The program has started on the host with the archive, or that host has failed."""
    OLD_WORKER = enum.auto()
    OLD_DAEMON = enum.auto()


def failure_kinds(message: str) -> set[FailureKind]:
    """The causes that a daemon's message names. It may name one for each host."""
    found = {
        FailureKind.UNKNOWN_NAME: message.startswith(
            ("there is no agent ", "there is no program ")
        ),
        FailureKind.TRANSFER_INTERRUPTED: message.endswith((archives.BROKEN, archives.RUNS_THERE)),
        FailureKind.OLD_WORKER: archives.OLD_WORKER in message,
        FailureKind.OLD_DAEMON: archives.OLD_DAEMON in message,
    }
    return {cause for cause, is_named in found.items() if is_named}
