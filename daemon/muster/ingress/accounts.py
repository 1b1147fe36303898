"""Gives Caddy the key of its ACME account before the first order.

Without one, each simultaneous order of Caddy 2.6 registers an account with a key of its own. They
overwrite each other's files, and may leave a key that does not fit the account. With one key, the
CA answers all registrations with the same account (RFC 8555, section 7.3.1).
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import re
import threading
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from muster.ingress.storage import write_file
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
    with _preparing:
        key = _key_file(storage, directory, settings)
        pem = key.read_bytes() if key.exists() else _new_key()
        _prepare(key, pem, settings.email.lower())
        if directory == LETS_ENCRYPT:  # fronts answer its challenges with the same thumbprint
            staging = _key_file(storage, LETS_ENCRYPT_STAGING, settings)
            _prepare(staging, pem, settings.email.lower())


def thumbprint(storage: Path, settings: Settings) -> str:
    """That of the account's key (RFC 7638); "" without a whole one. Errors: OSError."""
    try:
        pem = _key_file(storage, settings.acme or LETS_ENCRYPT, settings).read_bytes()
        key = serialization.load_pem_private_key(pem, None)
    except (FileNotFoundError, ValueError):  # a failed order leads to its repair
        return ""
    assert isinstance(key, ec.EllipticCurvePrivateKey), "Caddy makes the same kind as `_new_key`"
    point = key.public_key().public_numbers()
    x, y = (_base64(each.to_bytes(32)) for each in (point.x, point.y))
    text = json.dumps({"crv": "P-256", "kty": "EC", "x": x, "y": y}, separators=(",", ":"))
    return _base64(hashlib.sha256(text.encode()).digest())


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def _key_file(storage: Path, url: str, settings: Settings) -> Path:
    email = settings.email.lower()
    folder = storage / "acme" / issuer_name(url) / "users" / _file_name(email or "default")
    return folder / f"{_file_name(email.partition('@')[0] or 'default')}.key"


def _new_key() -> bytes:
    return ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.TraditionalOpenSSL,
        serialization.NoEncryption(),
    )


def _prepare(key: Path, pem: bytes, email: str) -> None:
    registration = key.with_suffix(".json")
    key.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not key.exists() or key.read_bytes() != pem:
        registration.unlink(missing_ok=True)
        write_file(key, pem)
    if not registration.exists():
        contact = [f"mailto:{email}"] if email else []
        write_file(registration, json.dumps({"contact": contact}).encode())
    os.utime(key.parent)  # without an e-mail address, Caddy takes the newest account


def issuer_name(url: str) -> str:
    """The folder of an ACME directory in Caddy's storage."""
    parts = urlsplit(url)
    return _file_name(f"{parts.netloc}-{parts.path.replace('/', '-').strip('-')}".rstrip("-"))


def _file_name(text: str) -> str:
    """The name that Caddy's storage uses for a text."""
    for old, new in (("+", "_plus_"), ("*", "wildcard_"), (":", "-"), ("..", "")):
        text = text.replace(old, new)
    return re.sub(r"[^\w@.-]", "", text.lower(), flags=re.ASCII)
