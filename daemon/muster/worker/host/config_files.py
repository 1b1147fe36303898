"""The configuration files of instances (`Task.files`). They are in memory, as secrets are.

/run often has `noexec`. So an instance with an executable file gets a tmpfs of its own there.
"""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import os
import shutil
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path, PurePosixPath
from typing import Final

from muster.base import libc
from muster.worker.host.host_command import Account
from muster.worker.instances import CannotStart
from muster.worker.leftovers import unmount_all
from muster_protocol.programs.records import ConfigFile

_MNT_DETACH: Final = 2


class ConfigFiles:
    """Writes the files for each start."""

    def __init__(self, directory: Path) -> None:
        """`directory`: in memory; this empties it. Errors: OSError."""
        self._directory = directory
        self._numbers = itertools.count()
        self.close()
        directory.mkdir(mode=0o700)
        directory.chmod(0o711)  # The programs' users pass through, whatever the umask is.

    def close(self) -> None:
        """Delete all files."""
        unmount_all(self._directory)
        shutil.rmtree(self._directory, ignore_errors=True)  # the next worker reports an error

    @contextlib.contextmanager
    def of_command(self, files: Sequence[ConfigFile], account: Account) -> Iterator[dict[str, str]]:
        """The variables of a command, whose files are there until this ends. Only its user can read
        them. Errors: CannotStart."""
        if not files:
            yield {}
            return
        with self._written({file.path: file for file in files}, account.uid) as directory:
            yield {"MUSTER_FILES": str(directory)}

    @contextlib.contextmanager
    def of_container(
        self, files: Sequence[ConfigFile], permissions: Mapping[str, str] = {}
    ) -> Iterator[list[str]]:
        """The options of `podman run` that mount these files. All users in the container may read
        those without `permissions`."""
        if not files:
            yield []
            return
        named = {str(number): file for number, file in enumerate(files)}
        with self._written(named, os.geteuid(), permissions) as directory:
            yield [f"--volume={directory}/{name}:{file.path}:ro" for name, file in named.items()]

    @contextlib.contextmanager
    def _written(
        self, files: dict[str, ConfigFile], uid: int, permissions: Mapping[str, str] = {}
    ) -> Iterator[Path]:
        """A directory with these files, by their paths in it. Errors: CannotStart."""
        private = self._directory / str(next(self._numbers))
        directory = private / "files"  # of the worker, so that the program cannot change it
        with contextlib.ExitStack() as cleanup:
            try:
                private.mkdir(mode=0o700)
                cleanup.callback(shutil.rmtree, private, ignore_errors=True)
                may_run = permissions or any(file.is_executable for file in files.values())
                if may_run and os.statvfs(private).f_flag & os.ST_NOEXEC:
                    cleanup.enter_context(_tmpfs(private))
                for path, file in files.items():
                    _write(directory, path, file)
                    if file.path in permissions:
                        owner, group, mode = permissions[file.path].split(":")
                        (directory / path).chmod(int(mode, 8))
                        os.chown(directory / path, int(owner), int(group))
                os.chown(private, uid, -1)
            except OSError as error:
                reason = f"cannot write its configuration files: {error.strerror}"
                raise CannotStart(reason) from error
            yield directory


def _write(directory: Path, path: str, file: ConfigFile) -> None:
    """Errors: OSError, CannotStart."""
    relative = PurePosixPath(path)
    if relative.is_absolute() or ".." in relative.parts or not relative.parts or "\0" in path:
        raise CannotStart(f"{path!r} cannot be the name of a configuration file")
    for folder in reversed(relative.parents):
        (directory / folder).mkdir(exist_ok=True)
        (directory / folder).chmod(0o755)
    with (directory / relative).open("xb") as writing:
        writing.write(file.content)
        os.fchmod(writing.fileno(), 0o555 if file.is_executable else 0o444)


@contextlib.contextmanager
def _tmpfs(directory: Path) -> Iterator[None]:
    """Errors: CannotStart."""
    flags = ctypes.c_ulong(os.ST_NOSUID | os.ST_NODEV)  # mount(2) has the same numbers
    try:
        libc.mount(b"tmpfs", bytes(directory), b"tmpfs", flags, b"mode=700")
    except OSError as error:
        reason = f"{directory.parent} has noexec, and the worker cannot mount a tmpfs there"
        raise CannotStart(f"a file is executable, but {reason}: {error.strerror}") from error
    try:
        yield
    finally:
        with contextlib.suppress(OSError):  # somebody has unmounted it already
            libc.umount2(bytes(directory), _MNT_DETACH)
