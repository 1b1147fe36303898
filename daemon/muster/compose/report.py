"""The refusals of an import, and its differences from Compose."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Final

from muster.base.config.text_files import read_text
from muster_protocol.errors import MusterError, UsageError

FILE_BYTES_MAX: Final = 1024 * 1024
"""The largest compose file or file of variables. A declaration has 64 KiB."""

WORK_MAX: Final = 8 * 1024 * 1024
"""Characters that one import may read and expand. Aliases, variables and includes can each make
gigabytes of a few lines."""


class TooLarge(MusterError):
    """It ends the import at once, unlike a refusal."""


class Report:
    """Collects the findings, so that the user gets all of them at once."""

    def __init__(self) -> None:
        self._refusals: dict[str, None] = {}
        self._notes: dict[str, dict[str, None]] = {}
        self._decisions: set[str] = set()
        self._work = 0

    def refuse(self, where: str, reason: str) -> None:
        """`where`: the service and the key, such as "db: ports"."""
        self._refusals[f"{where}: {reason}"] = None

    @contextlib.contextmanager
    def at(self, where: str) -> Iterator[None]:
        """Keep an error as a refusal, and go on after the block."""
        try:
            yield
        except UsageError as error:
            self.refuse(where, str(error))

    @property
    def is_refused(self) -> bool:
        return bool(self._refusals)

    def end_if_refused(self) -> None:
        """Errors: UsageError with a line for each refusal."""
        if self._refusals:
            raise UsageError("\n".join(self._refusals))

    def note(self, text: str, service: str = "") -> None:
        """Services with the same note share a line."""
        self._notes.setdefault(text, {})[service] = None

    def ask(self, text: str, service: str = "") -> None:
        """A note that needs a decision of the user. Only these appear at each release, so this is
        also for ignored keys on which safety or a correct result may depend."""
        self._decisions.add(text)
        self.note(text, service)

    @property
    def notes(self) -> list[str]:
        """Those that need a decision come first."""
        notes = sorted(self._notes.items(), key=lambda note: note[0] not in self._decisions)
        return [
            f"{', '.join(services)}: {text}" if any(services) else text for text, services in notes
        ]

    @property
    def decisions(self) -> list[str]:
        """Only the notes that need a decision."""
        return self.notes[: len(self._decisions)]

    def spend(self, characters: int) -> None:
        """Errors: TooLarge."""
        self._work += characters
        if self._work > WORK_MAX:
            raise TooLarge(f"its aliases, variables and files expand to over {WORK_MAX >> 20} MiB")

    def read(self, path: str) -> str:
        """The text of a file. Errors: UsageError; TooLarge."""
        if "\0" in path:
            raise UsageError(f"{path!r} is no name of a file")
        try:
            text = read_text(path, bytes_max=FILE_BYTES_MAX)
        except OSError as error:
            raise UsageError(f"{path}: {error.strerror}") from error
        self.spend(len(text) + 1024)  # also bounds the number of files
        return text
