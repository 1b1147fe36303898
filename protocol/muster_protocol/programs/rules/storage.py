"""The rules for the engine of a volume, its size and its retained snapshots.

These belong to the volume rather than to a version of the program. So a rollback keeps them, and
a declaration cannot change them by leaving an option out.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs.records import DataRules, Program
from muster_protocol.units import format_size

SIZE_BYTES_MIN: Final = 256 * 2**20
"""In a smaller image, the reserves of btrfs leave almost nothing."""

RETAINED_MAX: Final = 500
"""Each transfer lists all snapshots, and btrfs deletes more slowly with each one."""

CONVERTED_SUFFIX: Final = "-converted"
"""It ends the name of a volume that is kept aside only because another engine has replaced it."""

FOREIGN_SUFFIX: Final = "-foreign"
"""It ends the name of a folder with the files that somebody else has written into a replica."""

IMAGE_MARK: Final = "-image"
"""It is in the name of a folder that is kept aside with a whole image, before any suffix."""


def why_no_storage(program: Program) -> str:
    """Why these options do not fit together."""
    rules = program.data or DataRules()
    engine = program.task.data_engine
    if engine and not program.task.data:
        return "`data-engine` needs a volume: name it as `data`"
    if engine != "btrfs":
        given = {"size": rules.size_bytes, "keep": rules.keep, "nocow": rules.nocow}
        given["treelog"] = rules.treelog
        return next((f"`data-{key}` needs `data-engine` btrfs" for key in given if given[key]), "")
    if rules.size_bytes < SIZE_BYTES_MIN:
        return f"the btrfs engine needs a `data-size` of {format_size(SIZE_BYTES_MIN)} or more"
    if sum(rules.keep or ()) > RETAINED_MAX:
        return f"`data-keep` retains at most {RETAINED_MAX} snapshots"
    return ""


def check_change(wanted: Program, before: Program) -> None:
    """For a program that has run with its volume. Errors: UsageError."""
    old = before.image_rules
    new = wanted.image_rules
    if old is not None and new is not None and new.nocow != old.nocow:
        how = "with" if old.nocow else "without"
        raise UsageError(f"its image was created {how} --data-nocow, and that cannot be changed")
    check_nothing_omitted(wanted, old)


def check_nothing_omitted(wanted: Program, old: DataRules | None) -> None:
    """`old`: the `image_rules` with which its volume was used last. Errors: UsageError."""
    new = wanted.data or DataRules()
    if old is None or wanted.task.data_engine == "files":
        return
    if not wanted.task.data_engine:
        fix = "repeat --data-engine btrfs, or convert it with --data-engine files"
        raise UsageError(f"its volume is on btrfs: {fix}")
    if old.keep is not None and any(old.keep) and new.keep is None:
        fix = f"repeat --data-keep {old.keep[0]}h,{old.keep[1]}d, or delete them with --data-keep 0"
        raise UsageError(f"it retains snapshots: {fix}")


def size_note(before: Program | None, after: Program) -> str:
    """A smaller size is accepted, because a mistyped one would keep all new replicas away."""
    old = before.image_rules if before is not None else None
    new = after.image_rules
    if old is None or new is None or new.size_bytes >= old.size_bytes:
        return ""
    return f"existing images cannot shrink, so only new ones get {format_size(new.size_bytes)}"


def with_storage_of(program: Program, earlier: Program) -> Program:
    """An earlier declaration, with the present engine, size, retention and mount options."""
    if program.data is None or earlier.data is None:
        return earlier
    rules = replace(
        earlier.data,
        size_bytes=program.data.size_bytes,
        keep=program.data.keep,
        nocow=program.data.nocow,
        treelog=program.data.treelog,
    )
    if earlier.task.data_engine != program.task.data_engine:
        rules = replace(rules, every_s=program.data.every_s)
    task = replace(earlier.task, data_engine=program.task.data_engine)
    return replace(earlier, task=task, data=rules)
