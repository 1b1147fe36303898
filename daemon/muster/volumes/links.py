"""Finds symbolic links that lead out of a volume. The files behind them do not move along."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

from muster.volumes.channel import Record, Symlink
from muster.volumes.files import Volume
from muster.volumes.messages import Begin, printable

NO_DATA: Final = re.compile(
    r"/(bin|boot|dev|etc|lib(32|64)?|nix|opt|proc|run|sbin|snap|sys|tmp|usr"
    r"|var/(cache|lock|log|run|tmp))(/|\Z)"
)
"""Each host has its own programs, settings, logs and temporary files. A virtualenv links there."""


def outside(directories: Sequence[Path], links: Iterable[bytes], begin: Begin) -> str:
    """Name the first of these links that leads outside, with the fix; "" if none does."""
    inside = [*map(str, directories), *map(os.path.realpath, directories)]
    inside = [_as_declared(each, begin) for each in inside]
    escaping = []
    for link in map(Path, map(os.fsdecode, links)):
        try:
            target = _as_declared(os.path.normpath(link.parent / link.readlink()), begin)
        except OSError:
            continue  # the program has just removed or replaced it
        if _is_other_data(target, (*inside, *begin.shared)):
            escaping.append((link, target))
    if not escaping:
        return ""
    name, target = (printable(os.fsencode(each)) for each in min(escaping))
    others = f" (so do {len(escaping) - 1:,} more)" if len(escaping) > 1 else ""
    fix = "add its directory with --data, or name shared storage with --needs-mount"
    if not min(escaping)[0].exists():
        fix = f"it is missing on this host, so bring it here first; then {fix}"
    return f"the link {name} leads to {target}, which does not move along{others}: {fix}"


def outside_archive(directories: Sequence[str], records: Iterable[Record]) -> list[str]:
    """The links in an archive of these directories that lead outside, each as "LINK -> TARGET"."""
    volume = Volume(*map(Path, directories))
    escaping = []
    for record in records:
        if isinstance(record, Symlink):
            link = volume.host_path(record.path)
            target = os.path.normpath(Path(os.fsdecode(link)).parent / os.fsdecode(record.target))
            if _is_other_data(target, directories):
                escaping.append(f"{printable(link)} -> {printable(record.target)}")
    return sorted(escaping)


def _is_other_data(target: str, inside: Iterable[str]) -> bool:
    return not (any(Path(target).is_relative_to(each) for each in inside) or NO_DATA.match(target))


def _as_declared(path: str, begin: Begin) -> str:
    return path.removeprefix(begin.below) if path.startswith(begin.below + "/") else path
