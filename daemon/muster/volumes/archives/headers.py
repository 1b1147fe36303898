"""muster's tar archives extend POSIX pax with these headers. GNU tar reads all of them.

The members of a volume with one directory begin with `./`. With several directories, they have
their whole paths, such as `srv/wiki/home`, and a global comment lists the directories. Extended
attributes and ACLs have the keywords of star. Sparse files have GNU's format 1.0.
"""

from __future__ import annotations

from typing import Final

from muster.volumes.files import ACLS

DIRECTORIES: Final = "muster volume: "
"""The beginning of that comment. A JSON list follows."""

ATTRIBUTE: Final = "SCHILY.xattr."
ACL_KEYWORDS: Final = dict(zip(ACLS, ("SCHILY.acl.access", "SCHILY.acl.default"), strict=True))
REAL_SIZE: Final = "GNU.sparse.realsize"

ENCODING: Final = "utf-8"
ERRORS: Final = "surrogateescape"
"""Names and attributes are bytes, and need not be text."""

Acl = tuple[tuple[int, int, str], ...]

_KINDS: Final = {1: "user", 2: "user", 4: "group", 8: "group", 16: "mask", 32: "other"}
_TAGS: Final = {(kind, tag in (2, 8)): tag for tag, kind in _KINDS.items()}
"""The kernel's tag, by the word of an entry and whether it names somebody."""

_RIGHTS: Final = {"r": 4, "w": 2, "x": 1}


def text_of(data: bytes) -> str:
    return data.decode(ENCODING, ERRORS)


def bytes_of(text: str) -> bytes:
    return text.encode(ENCODING, ERRORS)


def acl_text(entries: Acl) -> str:
    """The long form of acl(5)."""
    lines = []
    for tag, permissions, name in entries:
        rights = "".join(letter if permissions & bit else "-" for letter, bit in _RIGHTS.items())
        lines.append(f"{_KINDS[tag]}:{name}:{rights}\n")
    return "".join(lines)


def acl_entries(text: str) -> Acl:
    """The reverse of `acl_text`. Errors: ValueError."""
    entries = []
    for line in filter(None, text.replace(",", "\n").split("\n")):
        kind, name, rights, *_ = line.partition("#")[0].strip().split(":")
        if (kind, bool(name)) not in _TAGS:
            raise ValueError(f"{line!r} is no entry of an ACL")
        permissions = sum(bit for letter, bit in _RIGHTS.items() if letter in rights)
        entries.append((_TAGS[kind, bool(name)], permissions, name))
    return tuple(sorted(entries, key=lambda entry: entry[0]))
