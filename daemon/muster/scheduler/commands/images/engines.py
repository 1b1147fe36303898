"""Finds and runs this machine's container engines."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Mapping
from typing import IO, Final

import msgspec

from muster_protocol.errors import LocalError, UsageError

ENGINES: Final = ("podman", "docker")
CHOICE: Final = "MUSTER_ENGINE"


class NotInstalled(UsageError):
    """This machine lacks an image, or any engine that could have it."""


class Engine(msgspec.Struct, frozen=True):
    """The command `podman` or `docker`, with the variables that choose its store."""

    name: str
    environ: Mapping[str, str]

    def run(self, *argv: str, output: IO[bytes] | None = None) -> str:
        """Returns what it prints, unless that goes to `output`. Errors: LocalError."""
        result = subprocess.run(  # noqa: S603 (no shell)
            [self.name, *argv],
            env=self.environ,
            stdin=subprocess.DEVNULL,
            stdout=output or subprocess.PIPE,
            stderr=subprocess.PIPE,
            errors="replace",
            check=False,
        )
        if result.returncode:
            reason = result.stderr.strip().rpartition("\n")[2].removeprefix("Error: ")
            raise LocalError(f"{self.name}: {reason or f'exit code {result.returncode}'}")
        return (result.stdout or "").strip()

    def is_podman(self) -> bool:
        """The package podman-docker installs it as `docker`. Errors: LocalError."""
        return self.name == "podman" or "buildahVersion" in self.run("info")

    def image_id(self, name: str) -> str:
        """Errors: LocalError, also if it has no such image."""
        return self.run("image", "inspect", "--format={{.Id}}", "--", name).removeprefix("sha256:")


def engines(environ: Mapping[str, str]) -> list[Engine]:
    """Those that are installed, or the one that the user has chosen. Errors: UsageError."""
    chosen = environ.get(CHOICE, "")
    if chosen not in ("", *ENGINES):
        raise UsageError(f"{CHOICE} is {chosen!r}: write podman or docker")
    names = [chosen] if chosen else ENGINES
    found = [
        Engine(each, environ) for each in names if shutil.which(each, path=environ.get("PATH"))
    ]
    if not found:
        raise NotInstalled(
            f"to build or push an image, install {' or '.join(names)} on this machine"
        )
    return found


def find_image(name: str, environ: Mapping[str, str]) -> tuple[Engine, str]:
    """The engine that has an image, and its id there. Errors: UsageError."""
    found: dict[str, Engine] = {}
    reasons = []
    for engine in engines(environ):
        try:
            found.setdefault(engine.image_id(name), engine)
        except LocalError as error:
            reasons.append(str(error))
    if not found:
        raise NotInstalled(f"cannot find the image {name} on this machine ({'; '.join(reasons)})")
    if len(found) > 1:
        how = f"set {CHOICE} to podman or docker"
        raise UsageError(f"Podman and Docker have different images named {name}: {how}")
    image_id, engine = found.popitem()
    return engine, image_id
