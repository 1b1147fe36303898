"""Reads the certificates that users give to the ingress. Caddy does not start with a bad one, so it
would take all sites down."""

from __future__ import annotations

import datetime
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from muster.base.config.text_files import read_text
from muster_protocol.errors import UsageError

FILE_BYTES_MAX: Final = 64 * 1024
CURVES: Final = ("secp256r1", "secp384r1", "secp521r1")


def roots(file: str) -> bytes:
    """The certificates of a file, without any key in it. Errors: UsageError."""
    return _pem(_certificates(file))


def chain_with_key(text: str) -> bytes:
    """The contents of `FILE` or `CHAIN,KEY`, as one PEM file. Errors: UsageError."""
    file, _, key_file = text.partition(",")
    chain = _certificates(file)
    try:
        key = load_pem_private_key(_read(key_file or file), password=None)
    except TypeError:
        raise UsageError(f"{text}: the key has a passphrase: remove it with openssl pkey") from None
    except (ValueError, UnsupportedAlgorithm):
        raise UsageError(f"{text}: there is no private key: name both, as in CHAIN,KEY") from None
    is_known_curve = isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in CURVES
    if not (is_known_curve or isinstance(key, rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey)):
        raise UsageError(f"{text}: Caddy needs a key for RSA, P-256, P-384, P-521 or Ed25519")
    if key.public_key() != chain[0].public_key():
        raise UsageError(f"{text}: the key does not belong to the first certificate")
    if chain[0].not_valid_after_utc < datetime.datetime.now(datetime.UTC):
        raise UsageError(f"{file}: it has expired on {chain[0].not_valid_after_utc:%Y-%m-%d}")
    if not any(isinstance(each.value, x509.SubjectAlternativeName) for each in chain[0].extensions):
        raise UsageError(f"{file}: it has no subjectAltName, so browsers would refuse it")
    return _pem(chain) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _certificates(file: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(_read(file))
    except ValueError:
        raise UsageError(f"{file}: there is no certificate in PEM format") from None


def _pem(certificates: list[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates)


def _read(file: str) -> bytes:
    return read_text(file, bytes_max=FILE_BYTES_MAX).encode()
