"""Fills an empty folder of a volume from an image, as Docker does with a named volume:

    python -m muster.volumes.fill DIRECTORY FOLDER ROOT PATH [DATA_BELOW]

ROOT is the mounted image, and PATH the folder's place in it. The copy is made beside the volume,
synced, and then renamed. So after a crash, the folder has all files or none.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path, PurePosixPath

from muster.volumes import folders
from muster.volumes.engines import stored
from muster.volumes.image_paths import resolve
from muster.volumes.messages import Begin, reason
from muster.volumes.metadata import VolumeMetadata
from muster_protocol.errors import LocalError


def fill(directory: Path, folder: str, root: Path, path: str, below: str = "") -> None:
    """Copy the files of the image with their owners and modes. An empty directory of the image only
    creates a missing folder. Blocks. Errors: LocalError, OSError."""
    source = resolve(root, path)
    if not source.is_dir():
        return
    if os.path.lexists(directory / folder) and not any(source.iterdir()):
        return
    metadata = VolumeMetadata(directory)
    with (
        metadata.locked(),
        stored(metadata, Begin(below=below)) as engine,
        engine.scratch() as (scratch, (target,)),
    ):
        copy = scratch / "copy"
        _run("cp", "--archive", "--reflink=auto", "--no-target-directory", "--", source, copy)
        _run("sync", "--file-system", "--", copy)
        with folders.opened(target, PurePosixPath()) as top:
            os.rename(copy, folder, dst_dir_fd=top)  # this replaces only an empty directory
            os.fsync(top)


def _run(*argv: str | Path) -> None:
    """Errors: LocalError with the command's message."""
    done = subprocess.run(argv, capture_output=True, check=False)  # noqa: S603 (our own argv)
    if done.returncode:
        message = done.stderr.decode(errors="replace").partition("\n")[0]
        raise LocalError(message or f"{argv[0]} ended with exit code {done.returncode}")


def main(directory: str, folder: str, root: str, path: str, below: str = "") -> None:
    """An error is one line, and exit code 1."""
    try:
        fill(Path(directory), folder, Path(root), path, below)
    except (LocalError, OSError) as error:
        sys.exit(reason(error))


if __name__ == "__main__":
    main(*sys.argv[1:])
