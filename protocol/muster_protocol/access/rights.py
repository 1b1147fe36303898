"""Roles, and the names for which a caller has them.

Each role includes those before it: `view`, `use`, `deploy`, `admin`. A *grant* is a role with a
pattern, written `use:cart*`. One pattern applies to all kinds of names: programs, agents, queues,
keys, locks, shared data and signals.

    cart     the name `cart`, and all below it, such as the agent or key `cart/anna`
    cart/    only the names below `cart`
    cart*    all names that begin so
    *        all names

There is no other wildcard, so the names of a grant are ranges of keys, which the store can list
and watch. muster's own keys begin with a zero character, and only `admin` covers them.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Literal, get_args

import msgspec

from muster_protocol.errors import Refused, UsageError
from muster_protocol.text import is_printable

Role = Literal["view", "use", "deploy", "admin"]
ROLES: Final[tuple[Role, ...]] = get_args(Role)
_RANKS: Final = {role: rank for rank, role in enumerate(ROLES)}

EVERYTHING: Final = "*"

PATTERN_CHARACTERS_MAX: Final = 128
GRANTS_MAX: Final = 16
"""Grants of one user, group, token or program. Each request goes through all of them."""


class Grant(msgspec.Struct, frozen=True, array_like=True):
    """A role for the names that match a pattern."""

    role: Role
    pattern: str = EVERYTHING

    def __str__(self) -> str:
        return self.role if self.pattern == EVERYTHING else f"{self.role}:{self.pattern}"

    @property
    def prefix(self) -> str:
        """It covers all names that begin with this."""
        if self.pattern.endswith(("*", "/")):
            return self.pattern.removesuffix("*")
        return f"{self.pattern}/"

    def includes(self, role: Role) -> bool:
        """Whether its role is this one, or a higher one."""
        return _RANKS[self.role] >= _RANKS[role]


def grant_of(role: str, pattern: str = EVERYTHING) -> Grant:
    """A grant from a user's input. Errors: UsageError."""
    if role not in ROLES:
        raise UsageError(f"there is no role {role!r}; the roles are {', '.join(ROLES)}")
    if not (0 < len(pattern) <= PATTERN_CHARACTERS_MAX and is_printable(pattern)):
        reason = f"a pattern has 1 to {PATTERN_CHARACTERS_MAX} characters, all of them printable"
        raise UsageError(f"{pattern[:PATTERN_CHARACTERS_MAX]!r}: {reason}")
    if any(mark in pattern.removesuffix("*") for mark in "*?[,"):
        reason = "a pattern is one name, or the beginning of names followed by *, such as 'shop*'"
        raise UsageError(f"{pattern!r}: {reason}")
    if role == "admin" and pattern != EVERYTHING:
        raise UsageError("the role admin cannot be limited to names")
    return Grant(role, pattern)


def parse_grant(text: str) -> Grant:
    """A grant from its text, such as `use:cart*` or `view`. Errors: UsageError."""
    role, has_pattern, pattern = text.partition(":")
    return grant_of(role, pattern if has_pattern else EVERYTHING)


class Rights(msgspec.Struct, frozen=True):
    """All grants of a caller."""

    grants: tuple[Grant, ...] = ()

    def __str__(self) -> str:
        return ", ".join(map(str, self.grants)) or "no rights"

    @property
    def is_admin(self) -> bool:
        return Grant("admin") in self.grants

    def has(self, role: Role) -> bool:
        """Whether the caller has this role for any name."""
        return any(grant.includes(role) for grant in self.grants)

    def has_everywhere(self, role: Role) -> bool:
        """Whether the caller has this role for all names."""
        return self.covers_prefix(role, "")

    def covers(self, role: Role, name: str) -> bool:
        """Whether the caller has this role for this name."""
        is_named = any(grant.pattern == name and grant.includes(role) for grant in self.grants)
        return is_named or self.covers_prefix(role, name)

    def covers_prefix(self, role: Role, prefix: str) -> bool:
        """Whether the caller has this role for all names that begin with `prefix`."""
        if prefix.startswith("\0"):
            return self.is_admin
        return any(
            prefix.startswith(grant.prefix) and grant.includes(role) for grant in self.grants
        )

    def includes(self, grant: Grant) -> bool:
        """Whether the caller may do all that this grant allows."""
        if grant.pattern.endswith("*"):
            return self.covers_prefix(grant.role, grant.prefix)
        return self.covers(grant.role, grant.pattern) and self.covers_prefix(
            grant.role, grant.prefix
        )

    def ranges(self, role: Role, prefix: str) -> list[tuple[str, bool]]:
        """The names that begin with `prefix`, and for which the caller has this role. Each range is
        a text, with True for all names that begin so, and False for this one name. The ranges are
        in order, and do not overlap."""
        if self.covers_prefix(role, prefix):
            return [(prefix, True)]
        grants = [grant for grant in self.grants if grant.includes(role)]
        candidates = [(grant.prefix, True) for grant in grants]
        candidates += [(grant.pattern, False) for grant in grants if grant.pattern[-1] != "*"]
        ranges: list[tuple[str, bool]] = []
        for text, is_prefix in sorted(candidates, key=lambda each: (each[0], not each[1])):
            is_covered = (text, is_prefix) in ranges or any(
                is_wide and text.startswith(earlier) for earlier, is_wide in ranges
            )
            if text.startswith(prefix) and not is_covered:
                ranges.append((text, is_prefix))
        return ranges

    def at_most(self, role: Role) -> Rights:
        """The same names, with no role above this one."""
        capped = (
            Grant(role, each.pattern) if each.includes(role) else each for each in self.grants
        )
        return Rights(tuple(dict.fromkeys(capped)))


ADMIN: Final = Rights((Grant("admin"),))
NO_RIGHTS: Final = Rights()


def rights_of(grants: Iterable[str]) -> Rights:
    """Rights from the texts of grants, such as `Task.may`. Errors: UsageError."""
    return Rights(tuple(dict.fromkeys(map(parse_grant, grants))))


def refusal(who: str, rights: Rights, role: Role, name: str = "") -> Refused:
    """The error for a caller who lacks a role. `name`: for which it is missing; "" for any, and
    `EVERYTHING` for all."""
    needed = f"{role}:{name}" if name else role
    missing = f"the role {role}"
    if name == EVERYTHING and role != "admin":
        missing += " for all names"
    elif name not in ("", EVERYTHING):
        missing += f" for {name[:PATTERN_CHARACTERS_MAX]!r}"
    return Refused("permission", f"this needs {missing}, but {who} has {rights}", {"needs": needed})
