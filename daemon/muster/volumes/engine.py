"""The interface of a volume engine, which stores a volume on one host and replicates it.

The leader, the worker, exports and imports work through this alone.
`tests/unit/daemon/volumes/test_engine_contract.py` runs against each engine.
"""

from __future__ import annotations

import abc
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path, PurePosixPath
from typing import ClassVar

from muster.base.process_tree import Source
from muster.volumes import folders
from muster.volumes.channel import Channel, Offer
from muster.volumes.messages import Begin, Report
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster_protocol.errors import LocalError
from muster_protocol.programs.records import NO_MARK, VolumeVersion

OnReport = Callable[[Report], None]


class Engine(abc.ABC):
    """One volume on this host. All methods block. Errors of all: MusterError, OSError.

    Callers hold `metadata.locked` for `prepare`, `receive`, `replacing`, `scratch` and `retire`.
    """

    name: ClassVar[str]

    def __init__(self, metadata: VolumeMetadata, begin: Begin) -> None:
        self.metadata = metadata
        self.begin = begin

    @abc.abstractmethod
    def inspect(self, on_progress: Callable[[], None] = lambda: None) -> Report:
        """Describe what this host has."""

    @abc.abstractmethod
    def prepare(self) -> Report:
        """Make the volume ready for a program that starts here. The report has its new version,
        and the `edits` and `wall` of what it had."""

    @abc.abstractmethod
    def send(self, channel: Channel, orders: int, on_report: OnReport) -> None:
        """Send a snapshot for each `TakeSnapshot`, until the channel or `orders` is closed."""

    @abc.abstractmethod
    def receive(self, channel: Channel, offer: Offer, on_report: OnReport) -> None:
        """Take snapshots until the channel is closed. Each is on disk before it is acknowledged."""

    def tend(self, orders: int, on_report: OnReport) -> None:  # noqa: B027 (only an image needs it)
        """Look after the storage of a running program, once for each `TakeSnapshot`."""

    @abc.abstractmethod
    def reading(
        self, at_least: VolumeVersion, source: Source | None
    ) -> AbstractContextManager[tuple[Sequence[Path], float]]:
        """Yield the directories of one consistent snapshot, and its time. `source`: the program's
        processes, if it runs here."""

    @abc.abstractmethod
    def replacing(self, state: VolumeState) -> AbstractContextManager[Sequence[Path]]:
        """Yield empty directories, which the caller fills and syncs. If the block succeeds, the
        volume is set aside, and they take its place with this state."""

    @abc.abstractmethod
    def scratch(self) -> AbstractContextManager[tuple[Path, Sequence[Path]]]:
        """Yield a temporary folder, and paths of the directories into which it can be renamed."""

    @abc.abstractmethod
    def retire(self, *, is_converted: bool = False) -> None:
        """Set aside all that this engine stores, because another one has the volume from now on.
        `is_converted`: that one lacks nothing, so nobody has to be warned."""

    def with_space(self, parts: Iterable[bytes]) -> Iterator[bytes]:
        """The parts of an archive for `replacing`. The engine may make space before each one."""
        yield from parts

    def check_start(self, report: Report) -> None:
        """Errors: LocalError if the program must not start with this volume."""
        directory = self.metadata.directory
        mark = report.mark if report.exists else NO_MARK
        if mark < self.begin.base:
            how = "was changed, and no longer has" if report.is_changed else "has lost"
            raise LocalError(f"{directory} {how} the data with which it should start")
        if mark.term > self.begin.term:
            raise LocalError(f"{directory} has the data of a later start")


def give_to_user(directory: Path, begin: Begin) -> None:
    """Let the program's user own a directory, if it is empty. Errors: LocalError, OSError."""
    if not begin.users or not folders.is_unused(directory, PurePosixPath()):
        return
    user = begin.users[0]
    try:
        shutil.chown(directory, int(user) if user.isdecimal() else user)
    except LookupError as error:
        raise LocalError(f"this host has no user {user}, who should own {directory}") from error
