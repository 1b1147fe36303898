"""Files of this host that go into a declaration: `--file` and `--env-file`.

A configuration file keeps its content and whether it is executable, but not its owner or other
permissions. In a directory, a link counts as what it leads to. It must stay in that directory:
otherwise a private file could become part of a declaration unnoticed.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import ConfigFile

if TYPE_CHECKING:
    from muster.control.cli.context import Context

ENV_FILE_BYTES_MAX: Final = 1024 * 1024
"""More than a declaration holds, because such files are mostly comments."""


class LocalFiles:
    """Reads the files of one declaration."""

    def __init__(self, directory: str, context: Context) -> None:
        """`directory`: where relative paths begin."""
        self._directory = directory
        self._context = context
        self._bytes_read = 0

    def variables(self, files: Sequence[str]) -> dict[str, str]:
        """The variables of these files. A later one wins. Errors: UsageError."""
        if not files:
            return {}
        from muster.base.config.text_files import read_text
        from muster.scheduler.commands.env_files import parse_env_file

        variables: dict[str, str] = {}
        for file in files:
            path = self._path(file)
            try:
                text = read_text(path, bytes_max=ENV_FILE_BYTES_MAX)
            except OSError as error:
                raise UsageError(f"{path}: {error.strerror}") from error
            variables |= parse_env_file(text, path, self._context.environ)
        return variables

    def config_files(self, given: Sequence[str], *, is_container: bool) -> tuple[ConfigFile, ...]:
        """The files for `SOURCE[:PATH]`, by their paths. Errors: UsageError."""
        files: list[ConfigFile] = []
        for text in given:
            source, target = _source_and_target(text, is_container=is_container)
            source = self._path(source)
            is_directory = os.path.isdir(source)
            if not target or (target.endswith("/") and not is_directory):
                target += os.path.basename(os.path.abspath(source))
            try:
                found = list(self._walk(source, _plain(target), ()))
            except OSError as error:
                raise UsageError(f"{error.filename or source}: {error.strerror}") from error
            if not found:
                raise UsageError(f"{source} has no files: leave it out")
            files += found
        return tuple(sorted(files, key=lambda file: file.path))

    def _path(self, file: str) -> str:
        if not file.isprintable():
            raise UsageError(f"{file!r} has a control character, or is not UTF-8: rename it")
        return os.path.join(self._directory, file)

    def _walk(self, source: str, target: str, above: tuple[str, ...]) -> Iterator[ConfigFile]:
        """`above`: the real paths of the directories that lead here. Errors: OSError."""
        real = os.path.realpath(source)
        if above and os.path.commonpath((above[0], real)) != above[0]:
            raise UsageError(f"{source} is a link that leaves its directory: copy the file there")
        if real in above:
            raise UsageError(f"{source} is a link to a directory above it: remove it")
        self._count(source, len(target))  # so also a tree of empty directories has an end
        mode = os.stat(source).st_mode
        if stat.S_ISREG(mode):
            yield self._read(source, target, mode)
        elif stat.S_ISDIR(mode):
            for name in sorted(os.listdir(source)):
                if not name.isprintable():
                    reason = "has a control character, or is not UTF-8: rename it"
                    raise UsageError(f"{source}: {name!r} {reason}")
                inner = os.path.join(source, name)
                yield from self._walk(inner, os.path.join(target, name), (*above, real))
        else:
            raise UsageError(f"{source} is neither a regular file nor a directory")

    def _read(self, source: str, target: str, mode: int) -> ConfigFile:
        from muster_protocol.programs.rules.programs import DECLARATION_BYTES_MAX

        with open(source, "rb") as handle:
            content = handle.read(DECLARATION_BYTES_MAX + 1)
        self._count(source, len(content))
        if not mode & (stat.S_IRGRP | stat.S_IROTH):
            self._context.terminal.note(
                f"{source} is private here, but a `file` is no secret: use `secret` for passwords"
            )
        return ConfigFile(path=target, content=content, is_executable=bool(mode & stat.S_IXUSR))

    def _count(self, source: str, size: int) -> None:
        """Errors: UsageError if the declaration cannot hold that much more."""
        from muster_protocol.programs.rules.programs import DECLARATION_BYTES_MAX, LARGE_FILES

        self._bytes_read += size
        if self._bytes_read > DECLARATION_BYTES_MAX:
            limit = f"a program has at most {DECLARATION_BYTES_MAX // 1024} KiB with all its files"
            raise UsageError(f"{source} does not fit, because {limit}: {LARGE_FILES}")


def _source_and_target(text: str, *, is_container: bool) -> tuple[str, str]:
    """The target is "" if a command's file keeps its name. Errors: UsageError."""
    source, colon, target = text.partition(":")
    if target.endswith(":ro"):
        raise UsageError(f"file {text!r}: it is always read-only: leave out :ro")
    if not source or ":" in target or (not target and (colon or is_container)):
        example = "./app.conf:/etc/app.conf" if is_container else "./app.conf or ./app.conf:name"
        raise UsageError(f"file {text!r}: write it as {example}")
    return source, target


def _plain(path: str) -> str:
    """Without . and needless slashes. The daemon refuses .., so that stays."""
    names = [name for name in path.split("/") if name not in ("", ".")]
    return ("/" if path.startswith("/") else "") + "/".join(names)
