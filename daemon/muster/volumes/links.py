"""Finds symbolic links that lead out of a volume. The files behind them do not move along."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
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
            text = link.readlink()
        except OSError:
            continue  # the program has just removed or replaced it
        targets = _in_containers(Path(_as_declared(str(link), begin)), text, begin.container_mounts)
        for target in targets or [_as_declared(os.path.normpath(link.parent / text), begin)]:
            if target and _is_other_data(target, (*inside, *begin.shared)):
                escaping.append((link, target))
                break
    if not escaping:
        return ""
    name, target = (printable(os.fsencode(each)) for each in min(escaping))
    others = f" (so do {len(escaping) - 1:,} more)" if len(escaping) > 1 else ""
    fix = "add its directory with --data, or name shared storage with --needs-mount"
    if not begin.container_mounts and not min(escaping)[0].exists():
        fix = f"it is missing on this host, so bring it here first; then {fix}"
    return f"the link {name} leads to {target}, which does not move along{others}: {fix}"


def outside_archive(
    directories: Sequence[str],
    records: Iterable[Record],
    containers: Sequence[Mapping[str, str]] = (),
) -> list[str]:
    """The links in an archive of these directories that lead outside, each as "LINK -> TARGET"."""
    volume = Volume(*map(Path, directories))
    escaping = []
    for record in records:
        if isinstance(record, Symlink):
            link = volume.host_path(record.path)
            path = Path(os.fsdecode(link))
            text = Path(os.fsdecode(record.target))
            targets = _in_containers(path, text, containers, trusts_mounts=False)
            targets = targets or [os.path.normpath(path.parent / text)]
            if any(each and _is_other_data(each, directories) for each in targets):
                escaping.append(f"{printable(link)} -> {printable(record.target)}")
    return sorted(escaping)


def _in_containers(
    link: Path, text: Path, containers: Sequence[Mapping[str, str]], *, trusts_mounts: bool = True
) -> list[str]:
    """Resolve a link at each path where a container sees it. A target is "" if it leads into
    the image, which every host has, or into a mounted path and `trusts_mounts` is set."""
    targets = []
    for mounts in containers:
        for at, source in mounts.items():
            if not source or not link.parent.is_relative_to(source):
                continue
            inner = Path(os.path.normpath(Path(at, link.parent.relative_to(source), text)))
            mount = max(filter(inner.is_relative_to, mounts), key=len, default="")
            if not mount or (mounts[mount] and trusts_mounts):
                targets.append("")
            else:  # an anonymous volume has no path on the host
                targets.append(str(Path(mounts[mount] or mount, inner.relative_to(mount))))
    return targets


def _is_other_data(target: str, inside: Iterable[str]) -> bool:
    return not (any(Path(target).is_relative_to(each) for each in inside) or NO_DATA.match(target))


def _as_declared(path: str, begin: Begin) -> str:
    return path.removeprefix(begin.below) if path.startswith(begin.below + "/") else path
