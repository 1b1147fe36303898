"""The text of a token.

    muster_SECRET_FINGERPRINT     from `muster token create`
    muster_SECRET_program_NAME    of a program with `--may`; valid only on the cluster's hosts

SECRET is 24 random bytes in hexadecimal. With so many bits, a fast hash is safe to store, and
guessing is futile. FINGERPRINT is the first half of the SHA-256 of the cluster's CA certificate
(DER), by which a client recognises its cluster. The fixed beginning is for secret scanners.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Sequence
from typing import Final

import msgspec

SECRET_BYTES: Final = 24
FINGERPRINT_DIGITS: Final = 32

PROGRAM_TOKEN_FILE: Final = ".token"  # noqa: S105 (a file name)
"""A program's token is stored and delivered as a secret file with this name, which no user's file
can have."""

_TOKEN: Final = re.compile(
    r"muster_([0-9a-f]{48})_(?:([0-9a-f]{32})|program_([A-Za-z0-9][A-Za-z0-9._@-]{0,62}))"
)


class Token(msgspec.Struct, frozen=True):
    """A token in its parts. It has either a `fingerprint` or a `program`."""

    secret: str
    fingerprint: str = ""
    program: str = ""

    def __repr__(self) -> str:
        return "Token()"

    @property
    def text(self) -> str:
        return f"muster_{self.secret}_{self.fingerprint or f'program_{self.program}'}"

    @property
    def digest(self) -> bytes:
        """All that the store has of a user's token."""
        return hashlib.sha256(self.secret.encode()).digest()

    def with_grants(self, may: Sequence[str]) -> Token:
        """From the stored token of a program, the one for its instances with these grants. Its
        holder cannot work out the token of a version with other grants."""
        derived = hmac.digest(self.secret.encode(), "\n".join(may).encode(), "sha256")
        return Token(derived[:SECRET_BYTES].hex(), program=self.program)


def parse_token(text: str) -> Token | None:
    """None if this text is no token."""
    match = _TOKEN.fullmatch(text)
    return Token(*match.groups("")) if match is not None else None


def fingerprint_of(certificate_der: bytes) -> str:
    """The fingerprint of a CA certificate, as a token has it."""
    return hashlib.sha256(certificate_der).hexdigest()[:FINGERPRINT_DIGITS]


def without_tokens(text: str) -> str:
    """The text with each token replaced, for a log or a bug report."""
    return re.sub(r"muster_[0-9a-f]{48}\w*", "muster_(hidden)", text)
