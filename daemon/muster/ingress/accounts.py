"""Gives Caddy the key of its ACME account before the first order.

Without one, each simultaneous order of Caddy 2.6 registers an account with a key of its own. They
overwrite each other's files, and may leave a key that does not fit the account. With one key, the
CA answers all registrations with the same account (RFC 8555, section 7.3.1).
"""

from __future__ import annotations

import json
import re
import threading
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from muster_protocol.programs.ingress import Settings

LETS_ENCRYPT: Final = "https://acme-v02.api.letsencrypt.org/directory"
LETS_ENCRYPT_STAGING: Final = "https://acme-staging-v02.api.letsencrypt.org/directory"
"""Caddy retries failed orders of Let's Encrypt there."""

_preparing: Final = threading.Lock()


def prepare_accounts(storage: Path, settings: Settings) -> None:
    """Write the files that are missing. Caddy registers an account that has no status yet. Errors:
    OSError."""
    if "*" in settings.internal:
        return
    directory = settings.acme or LETS_ENCRYPT
    for url in (directory, LETS_ENCRYPT_STAGING) if directory == LETS_ENCRYPT else (directory,):
        with _preparing:
            _prepare(storage / "acme" / _issuer_name(url) / "users", settings.email.lower())


def _prepare(users: Path, email: str) -> None:
    folder = users / _file_name(email or "default")
    stem = _file_name(email.partition("@")[0] or "default")
    key = folder / f"{stem}.key"
    registration = folder / f"{stem}.json"
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not key.exists():
        registration.unlink(missing_ok=True)
        pem = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        _write(key, pem)
    if not registration.exists():
        _write(registration, json.dumps({"contact": [f"mailto:{email}"] if email else []}).encode())


def _write(path: Path, content: bytes) -> None:
    """Neither Caddy nor a repair sees half of the file."""
    partial = path.with_suffix(".new")
    partial.touch(mode=0o600)
    partial.write_bytes(content)
    partial.rename(path)


def _issuer_name(url: str) -> str:
    parts = urlsplit(url)
    return _file_name(f"{parts.netloc}-{parts.path.replace('/', '-').strip('-')}".rstrip("-"))


def _file_name(text: str) -> str:
    """The name that Caddy's storage uses for a text."""
    for old, new in (("+", "_plus_"), ("*", "wildcard_"), (":", "-"), ("..", "")):
        text = text.replace(old, new)
    return re.sub(r"[^\w@.-]", "", text.lower(), flags=re.ASCII)
