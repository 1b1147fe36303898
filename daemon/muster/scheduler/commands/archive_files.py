"""The files of `muster data export` and `import`: whole or not at all, compressed by their name."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Final

from muster.base import atomic_files
from muster_protocol.errors import LocalError, UsageError
from muster_protocol.volumes.archives import PIECE_BYTES

COMPRESSORS: Final = {
    "gzip": ((".gz", ".tgz"), b"\x1f\x8b"),
    "bzip2": ((".bz2", ".tbz", ".tbz2"), b"BZh"),
    "xz": ((".xz", ".txz"), b"\xfd7zXZ\0"),
    "zstd": ((".zst", ".tzst"), b"\x28\xb5\x2f\xfd"),
}
"""Each program with the suffixes of its files, and their magic bytes."""

OTHER_SUFFIXES: Final = (".zip", ".7z", ".lz", ".lz4", ".lzma", ".lzo", ".br", ".z")


def is_stream(file: str) -> bool:
    """Whether this is standard output, a pipe or a device, which cannot be replaced."""
    if file in ("-", "/dev/stdout") or file.startswith(("/dev/fd/", "/proc/self/fd/")):
        return True
    return Path(file).exists() and not (Path(file).is_file() or Path(file).is_dir())


@contextlib.contextmanager
def replacing(file: Path) -> Iterator[IO[bytes]]:
    """A new file that only its owner may read. It gets its name once the block has ended without an
    error, and it is on the disk. Errors: LocalError; OSError, with this name."""
    path = Path(os.path.realpath(file))  # if the name is a link, replace its target
    if path.is_dir():
        raise LocalError(f"{file} is a directory: name a file in it")
    with atomic_files.replacing(path) as output:
        yield output


@contextlib.contextmanager
def writing(file: str) -> Iterator[IO[bytes]]:
    """Where the bytes of an archive go. Errors: UsageError, LocalError, OSError."""
    suffix = Path(file).suffix.lower()
    program = next((name for name, (suffixes, _) in COMPRESSORS.items() if suffix in suffixes), "")
    if suffix in OTHER_SUFFIXES:
        raise UsageError(f"{file}: end its name with .tar, .tar.gz, .tar.bz2, .tar.xz or .tar.zst")
    with contextlib.ExitStack() as stack:
        output: IO[bytes]
        if is_stream(file):
            output = stack.enter_context(open(os.dup(1) if file == "-" else file, "wb"))
        else:
            output = stack.enter_context(replacing(Path(file)))
        if program:
            process = stack.enter_context(_running(program, "-c", file, subprocess.PIPE, output))
            assert process.stdin is not None
            output = process.stdin
        yield output


def parts_of(file: str) -> Iterator[bytes]:
    """The bytes of an archive. Its first bytes say whether it is compressed: earlier releases wrote
    plain archives under any name. Errors: LocalError, OSError."""
    with contextlib.ExitStack() as stack:
        source: IO[bytes] = stack.enter_context(open(os.dup(0) if file == "-" else file, "rb"))
        if source.seekable():
            first = os.pread(source.fileno(), 512, source.tell())
            matching = (name for name, (_, magic) in COMPRESSORS.items() if first.startswith(magic))
            if first[257:262] != b"ustar" and (program := next(matching, "")):
                process = stack.enter_context(_running(program, "-dc", file, source))
                assert process.stdout is not None
                source = process.stdout
        while part := source.read(PIECE_BYTES):
            yield part


@contextlib.contextmanager
def _running(
    program: str,
    option: str,
    file: str,
    source: IO[bytes] | int,
    output: IO[bytes] | int = subprocess.PIPE,
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a compressor during a block. Errors: LocalError if it is missing, or fails."""
    if shutil.which(program) is None:
        raise LocalError(f"{file} needs the program {program}: install it")
    process = subprocess.Popen(  # noqa: S603 (no shell)
        (program, option), stdin=source, stdout=output, stderr=subprocess.PIPE
    )
    try:
        with contextlib.suppress(BrokenPipeError):  # it has failed, and says why
            yield process
    except BaseException:
        process.kill()
        raise
    finally:
        _, errors = process.communicate()
    if process.returncode:
        reason = errors.decode(errors="replace").strip().partition("\n")[0]
        raise LocalError(f"{file}: {reason or f'{program} has failed'}")
