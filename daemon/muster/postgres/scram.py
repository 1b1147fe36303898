"""Hashes a password as PostgreSQL stores it (RFC 7677), so that no statement contains it."""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from typing import Final

ITERATIONS: Final = 4_096
"""PostgreSQL's default. All passwords are random, so more would add nothing."""

SALT_BYTES: Final = 16


def verifier(password: str, salt: bytes) -> str:
    salted = hashlib.pbkdf2_hmac("sha256", password.encode(), salt, ITERATIONS)
    stored = hashlib.sha256(hmac.digest(salted, b"Client Key", "sha256")).digest()
    server = hmac.digest(salted, b"Server Key", "sha256")
    parts = (base64.b64encode(each).decode() for each in (salt, stored, server))
    return "SCRAM-SHA-256${}:{}${}:{}".format(ITERATIONS, *parts)


def is_verifier_of(password: str, stored: str) -> bool:
    """Whether `verifier` has made this hash of this password."""
    found = re.match(r"SCRAM-SHA-256\$\d+:([\w+/]{22}==)\$", stored)
    return found is not None and stored == verifier(password, base64.b64decode(found[1]))
