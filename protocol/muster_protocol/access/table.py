"""The grants of users, groups and tokens, as the store has them.

All are in one key, so that a node follows them with one read, and a change is one compare-and-set.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final, Literal

import msgspec
from msgspec.structs import replace

from muster_protocol.access.rights import EVERYTHING, GRANTS_MAX, Grant, Rights, grant_of
from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.errors import Refused, UsageError
from muster_protocol.limits import VALUE_BYTES_MAX

ACCESS: Final = "\0access"

ENTRIES_MAX: Final = 500
"""Users, groups and tokens together. A node with such clients reads all of them once a second."""

Kind = Literal["user", "group", "token"]


class Entry(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A user, a group or a token. `by`, `wall`: who changed it last, and when. Only a token has a
    `digest`, and the wall time at which it `expires`."""

    kind: Kind
    name: str
    grants: tuple[Grant, ...]
    by: str = ""
    wall: float = 0.0
    digest: bytes = b""
    expires: float | None = None

    def has_expired(self, wall: float) -> bool:
        """Whether this is a token that has ended by this wall time."""
        return self.expires is not None and wall >= self.expires


class AccessTable(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """All entries. Each change returns a new table."""

    entries: tuple[Entry, ...] = ()

    def find(self, kind: Kind, name: str) -> Entry | None:
        return next((each for each in self.entries if (each.kind, each.name) == (kind, name)), None)

    def token(self, digest: bytes) -> Entry | None:
        """The token with this hash. The time of the comparison reveals nothing of its secret."""
        return next((each for each in self.entries if each.digest == digest), None)

    def rights_of(self, user: str, groups: Collection[str]) -> Rights:
        """The grants of a user, and of these groups."""
        grants = (
            grant
            for entry in self.entries
            if (entry.kind, entry.name) == ("user", user)
            or (entry.kind == "group" and entry.name in groups)
            for grant in entry.grants
        )
        return Rights(tuple(dict.fromkeys(grants)))

    def granted(self, entry: Entry) -> AccessTable:
        """With these grants of a user or a group, beside its others. Errors: UsageError; Refused if
        the table is full."""
        before = self.find(entry.kind, entry.name)
        grants = tuple(dict.fromkeys((*(before.grants if before else ()), *entry.grants)))
        if before is not None and grants == before.grants:
            return self
        if len(grants) > GRANTS_MAX:
            raise UsageError(f"a {entry.kind} has at most {GRANTS_MAX} grants: use wider patterns")
        return self._with(replace(entry, grants=grants))

    def with_token(self, entry: Entry) -> AccessTable:
        """With a new token. It replaces an expired one of the same name. Errors: Refused."""
        before = self.find("token", entry.name)
        if before is not None and not before.has_expired(entry.wall):
            reason = f"there is a token {entry.name!r} already: choose another name, or revoke it"
            raise Refused("conflict", reason)
        return self._with(entry)

    def revoked(
        self, kind: Kind, name: str, *, role: str | None = None, only: Sequence[str] = ()
    ) -> AccessTable:
        """Without an entry's grants: all, or those with this role or one of these patterns. Errors:
        Refused if it has no such grant."""
        before = self.find(kind, name)
        if before is None:
            reason = (
                f"there is no token {name!r}" if kind == "token" else f"{kind} {name} has no grant"
            )
            raise Refused("not-found", reason)
        kept = tuple(
            grant
            for grant in before.grants
            if role not in (None, grant.role) or (only and grant.pattern not in only)
        )
        if kept == before.grants:
            reason = f"{kind} {name} has no such grant, only {Rights(before.grants)}"
            raise Refused("not-found", reason)
        entries = (replace(each, grants=kept) if each is before else each for each in self.entries)
        return AccessTable(entries=tuple(each for each in entries if each.grants))

    def without_tokens(self) -> AccessTable:
        """With only the users and the groups."""
        return AccessTable(entries=tuple(each for each in self.entries if each.kind != "token"))

    def _with(self, entry: Entry) -> AccessTable:
        before = self.find(entry.kind, entry.name)
        table = AccessTable(entries=(*(each for each in self.entries if each is not before), entry))
        if table._is_too_large():  # until then, an expired token stays for its clearer refusal
            valid = (each for each in table.entries if not each.has_expired(entry.wall))
            table = AccessTable(entries=tuple(valid))
        if table._is_too_large():
            reason = f"a cluster has at most {ENTRIES_MAX} users, groups and tokens with grants"
            raise Refused("full", f"{reason}, in {VALUE_BYTES_MAX // 1024} KiB: revoke some first")
        return table

    def _is_too_large(self) -> bool:
        return len(self.entries) > ENTRIES_MAX or len(encode(self)) > VALUE_BYTES_MAX


TABLES: Final[Decoder[AccessTable]] = Decoder(AccessTable)


def grants_of(role: str, patterns: Iterable[str]) -> tuple[Grant, ...]:
    """A role for these patterns, or for all names if there is none. Errors: UsageError."""
    return tuple(grant_of(role, each) for each in dict.fromkeys(patterns) or (EVERYTHING,))
