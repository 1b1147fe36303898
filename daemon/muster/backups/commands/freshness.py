"""The check `backup` of `muster doctor --production`."""

from __future__ import annotations

from pathlib import Path
from shlex import quote
from typing import Final

from muster.health.doctor.findings import Finding, ok, skip, warn
from muster.store.commands.manifest import newest_in, read_manifest
from muster_protocol.errors import LocalError, StorageCorrupt
from muster_protocol.units import rounded_duration

CHECK: Final = "backup"

AGE_S_MAX: Final = 2 * 86_400.0
"""An older backup means that a nightly run is missing, however long one takes."""

AHEAD_S_MAX: Final = 3_600.0
"""Far more than the clocks of two working hosts differ."""


def check_backup(directory: str | None, cluster: str, *, wall: float) -> Finding:
    """Whether a restore from this directory would get a recent and complete backup of the cluster.
    It reads only the manifest, because the data may take hours. Blocks."""
    if directory is None:
        return skip(CHECK, "name their directory with --backups DIR")
    fix = f"run muster backup {quote(directory)} every night: see docs/operating/backup.md"
    try:
        backup = newest_in(Path(directory), prefers_complete=True)
        manifest = read_manifest(backup)
    except (LocalError, StorageCorrupt) as error:
        return warn(CHECK, str(error), fix)
    except OSError as error:
        return warn(CHECK, f"cannot read {error.filename or directory}: {error.strerror}", fix)
    if manifest.cluster != cluster:
        return warn(CHECK, f"{backup} is from another cluster", fix)
    if not manifest.is_complete:
        how = f"muster backup check {quote(directory)} says what is missing"
        return warn(CHECK, f"{directory} has no complete backup", how)
    if manifest.store.wall > wall + AHEAD_S_MAX:
        what = f"{backup} is dated in the future, so a restore prefers it to newer backups"
        return warn(CHECK, what, "check the clocks; if they are right, move that backup elsewhere")
    age_s = max(0.0, wall - manifest.store.wall)
    what = f"the newest complete backup, {backup}, is {rounded_duration(age_s)} old"
    return warn(CHECK, what, fix) if age_s > AGE_S_MAX else ok(CHECK, what)
