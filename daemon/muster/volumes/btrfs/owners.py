"""A stream has owners by number, so users and groups need equal ids on all hosts."""

from __future__ import annotations

import contextlib
import grp
import pwd
from collections.abc import Iterable
from typing import Literal

Owners = tuple[tuple[Literal["user", "group"], str, int], ...]
"""Each owner with its name and its id on the sender."""


def named(ids: Iterable[tuple[int, int]]) -> Owners:
    """The users and groups that have a name here, from pairs of uid and gid."""
    owners: set[tuple[Literal["user", "group"], str, int]] = set()
    for uid, gid in ids:
        with contextlib.suppress(KeyError):
            owners.add(("user", pwd.getpwuid(uid).pw_name, uid))
        with contextlib.suppress(KeyError):
            owners.add(("group", grp.getgrgid(gid).gr_name, gid))
    return tuple(sorted(owners))


def why_unequal(owners: Owners) -> str:
    """Name an owner who has another id on this host, with the fix; "" if none has."""
    for kind, name, theirs in owners:
        option = f"--{kind[0]}id {theirs} {name}"
        try:
            ours = pwd.getpwnam(name).pw_uid if kind == "user" else grp.getgrnam(name).gr_gid
        except KeyError:
            return f"the replica's host has no {kind} {name}: run {kind}add {option} there"
        if ours != theirs:
            ids = f"the id {theirs} on the program's host and {ours} on the replica's"
            return f"the {kind} {name} has {ids}: run {kind}mod {option} there"
    return ""
