"""Lets Podman read `FROM nginx` as Docker does.

On Debian and Ubuntu, Podman searches no registry, so most Dockerfiles would fail in their first
line. A build therefore gets a copy of `registries.conf` that names Docker Hub. Mirrors, blocked
registries and aliases still apply, and so does a search list in that file or in a drop-in.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from muster.scheduler.commands.images.engines import Engine

VARIABLE: Final = "CONTAINERS_REGISTRIES_CONF"
SYSTEM_FILE: Final = Path("/etc/containers/registries.conf")
USER_FILE: Final = ".config/containers/registries.conf"
SEARCH_KEY: Final = "unqualified-search-registries"


@contextlib.contextmanager
def searching_docker_hub(engine: Engine) -> Iterator[Mapping[str, str]]:
    """The variables for a build. Errors: OSError."""
    settings = _settings_without_search(engine.environ) if engine.name == "podman" else None
    if settings is None:
        yield engine.environ
        return
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".conf") as file:
        file.write(f'{SEARCH_KEY} = ["docker.io"]\n{settings}')
        file.flush()
        yield {**engine.environ, VARIABLE: file.name}


def _settings_without_search(environ: Mapping[str, str]) -> str | None:
    """The text of the system's file. None if it has a search list, or the user has another file."""
    has_own = os.path.exists(os.path.join(environ.get("HOME", "/"), USER_FILE))
    if has_own or environ.keys() & {VARIABLE, "REGISTRIES_CONFIG_PATH"}:
        return None
    try:
        text = SYSTEM_FILE.read_text(encoding="utf-8")
        keys = tomllib.loads(text).keys()
    except (OSError, ValueError):  # Podman runs in a virtual machine, or reports the fault itself
        return None
    return None if keys & {SEARCH_KEY, "registries"} else text  # the latter is the first format's
