"""`muster config set`: change single settings in a daemon's file."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from muster.base.config import paths
from muster.base.config.editing import replacing_config, with_key
from muster.base.config.load import FILE_BYTES_MAX, ConfigHost, ConfigInvalid, load_config
from muster.base.config.reloading import RELOADED_BY_WORKER
from muster.base.config.text_files import parse_toml, read_text
from muster.control.cli.parser import Misused
from muster.scheduler.commands.waiting import NotDone


def parse_settings(words: Sequence[str]) -> dict[str, Any]:
    """Each word is SECTION.KEY=VALUE. A value that is no TOML is a text. Errors: Misused."""
    settings: dict[str, Any] = {}
    for word in words:
        key, equals, text = word.partition("=")
        if not equals or key.count(".") != 1:
            raise Misused(f"{word!r} is no setting", "write SECTION.KEY=VALUE: log.level=debug")
        if key in settings:
            raise Misused(f"{key} is given twice", 'give a list as one value: \'["a", "b"]\'')
        try:
            (settings[key],) = tomllib.loads(f"value = {text}").values()
        except ValueError:
            settings[key] = text
    return settings


def store(path: str, settings: Mapping[str, Any], host: ConfigHost) -> None:
    """Errors: ConfigInvalid, UsageError, OSError; then the file is unchanged."""
    file = Path(path).resolve()  # if the name is a link, replace its target
    with _locked(file.parent):
        text = read_text(file, bytes_max=FILE_BYTES_MAX)
        parse_toml(text, path)
        for key, value in settings.items():
            text = with_key(text, tuple(key.split(".")), value)
        try:
            load_config(path, text=text, flags=_awaited_secret(path, text), host=host)
        except ConfigInvalid as error:
            error.hint = "nothing has changed"
            raise
        with replacing_config(file) as new:
            new.write(text.encode())


def _awaited_secret(path: str, text: str) -> dict[str, str]:
    """An address to listen on needs a secret. `muster init` and `muster join` add that later."""
    cluster = tomllib.loads(text).get("cluster")
    is_decided = isinstance(cluster, dict) and (cluster.get("insecure") or "secret_file" in cluster)
    is_awaited = path == paths.SYSTEM_CONFIG and not is_decided
    return {"cluster.secret_file": paths.SYSTEM_SECRET} if is_awaited else {}


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Two commands at once would lose the change of one."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def reload_worker(path: str, keys: Sequence[str]) -> list[str]:
    """Reload this host's worker, if it runs and reads any of these keys. Returns those.

    Errors: NotDone.
    """
    own = [key for key in keys if key in RELOADED_BY_WORKER]
    if not (own and path == paths.SYSTEM_CONFIG and os.path.exists(paths.SYSTEM_WORKER_SOCKET)):
        return []
    command = ["systemctl", "reload", "muster-worker"]
    if subprocess.run(command, capture_output=True, check=False).returncode:  # noqa: S603 (constant)
        raise NotDone("the file is changed, but the worker has not reloaded it", " ".join(command))
    return own
