"""Reads the certificates that users give to the ingress. Caddy does not start with a bad one, so it
would take all sites down."""

from __future__ import annotations

import datetime
import os
import re
import shlex
from collections.abc import Callable, Sequence
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)

from muster_protocol.errors import UsageError
from muster_protocol.text import NotUtf8, decode_text

FILE_BYTES_MAX: Final = 64 * 1024
CURVES: Final = ("secp256r1", "secp384r1", "secp521r1")

CLOCK_SKEW: Final = datetime.timedelta(minutes=5)
"""A certificate that was just issued may begin so far ahead of this machine's clock."""

DER_SEQUENCE: Final = rb"(?s)\x30(?:[\x00-\x80]|\x81.|\x82..)"
BINARY_FORMATS: Final = (
    (rb"\x02\x01\x03", "a PKCS #12 file", "pkcs12 -nodes"),
    (rb"\x02\x01[\x00\x01]|\x30.\x06", "a key in DER format", "pkey -inform DER"),
    (rb"\x06\x09", "a PKCS #7 file", "pkcs7 -print_certs -inform DER"),
    (rb"\x30[\x81\x82]", "a certificate in DER format", "x509 -inform DER"),
)
"""How the outer sequence of each format begins, its name, and how openssl converts it."""


def roots(file: str) -> bytes:
    """The certificates of a file, without any key in it. Errors: UsageError."""
    return _pem(_certificates(file))


def served_chains(texts: Sequence[str], warn: Callable[[str], None]) -> list[bytes]:
    """One PEM file for each `--certificate`. A certificate that is not valid yet may only wait
    beside those that serve its names until then. Errors: UsageError, OSError."""
    files = [chain_with_key(text) for text in texts]
    chains = [x509.load_pem_x509_certificates(each) for each in files]
    soon = datetime.datetime.now(datetime.UTC) + CLOCK_SKEW
    current = [leaf for leaf, *_ in chains if leaf.not_valid_before_utc <= soon]
    served = {name for leaf in current for name in _names(leaf)}
    for text, (leaf, *issuers) in zip(texts, chains, strict=True):
        if not served.issuperset(_names(leaf)):
            raise UsageError(f"{text}: it is not valid before {_time(leaf.not_valid_before_utc)}")
        if not any(_has_issued(each, leaf) for each in (leaf, *issuers)):
            warn(
                f"{text} lacks the certificate of its issuer {leaf.issuer.rfc4514_string()!r}: "
                "unless clients trust that one directly, give the full chain, such as fullchain.pem"
            )
        for each in issuers:
            issuer = f"{text}: {each.subject.rfc4514_string()!r} in its chain"
            if each.not_valid_before_utc > max(soon, leaf.not_valid_before_utc):
                raise UsageError(f"{issuer} is not valid before {_time(each.not_valid_before_utc)}")
            if each.not_valid_after_utc < leaf.not_valid_after_utc:
                warn(f"{issuer} expires before it, on {_time(each.not_valid_after_utc)}")
    return files


def chain_with_key(text: str) -> bytes:
    """The contents of `FILE`, `CHAIN,KEY` or `CERTIFICATE,CHAIN,KEY`, as one PEM file.
    Errors: UsageError, OSError."""
    file, *others = text.removesuffix(",").split(",")
    key_file = others.pop() if others else file
    chain = _certificates(file)
    for other in others:
        chain += [each for each in _certificates(other) if each not in chain]
    key_text = _read(key_file)
    try:
        key = load_pem_private_key(key_text, password=None)
    except TypeError:
        raise UsageError(f"{text}: the key has a passphrase: remove it with openssl pkey") from None
    except (ValueError, UnsupportedAlgorithm):
        raise UsageError(f"{text}: there is no private key: name both, as in CHAIN,KEY") from None
    is_known_curve = isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in CURVES
    if not (is_known_curve or isinstance(key, rsa.RSAPrivateKey | ed25519.Ed25519PrivateKey)):
        raise UsageError(f"{text}: Caddy needs a key for RSA, P-256, P-384, P-521 or Ed25519")
    if key.public_key() != chain[0].public_key():
        raise UsageError(f"{text}: the key does not belong to the first certificate")
    _check_expiry(file, chain)
    if not _names(chain[0]):
        raise UsageError(f"{file}: it has no subjectAltName, so browsers would refuse it")
    return _pem(chain) + key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


def _check_expiry(file: str, chain: list[x509.Certificate]) -> None:
    for each in chain:
        if each.not_valid_after_utc < datetime.datetime.now(datetime.UTC):
            expired = f"has expired on {each.not_valid_after_utc:%Y-%m-%d}"
            if each is chain[0]:
                raise UsageError(f"{file}: it {expired}")
            raise UsageError(
                f"{file}: {each.subject.rfc4514_string()!r} in its chain {expired}: get the "
                "current chain from your CA, or remove that certificate if clients do not need it"
            )


def _names(leaf: x509.Certificate) -> list[x509.GeneralName]:
    try:
        return list(leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []


def _has_issued(issuer: x509.Certificate, certificate: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm):
        return False
    return True


def _time(utc: datetime.datetime) -> str:
    return f"{utc:%Y-%m-%d %H:%M} UTC"


def _certificates(file: str) -> list[x509.Certificate]:
    content = _read(file)
    try:
        return x509.load_pem_x509_certificates(content)
    except ValueError:
        raise UsageError(f"{file}: there is no certificate in PEM format") from None


def _pem(certificates: list[x509.Certificate]) -> bytes:
    return b"".join(each.public_bytes(Encoding.PEM) for each in certificates)


def _read(file: str) -> bytes:
    """The text of a PEM file. The shell expands no `~` after a comma."""
    path = os.path.expanduser(file)
    with open(path, "rb") as handle:
        data = handle.read(FILE_BYTES_MAX + 1)
    if len(data) > FILE_BYTES_MAX:
        raise UsageError(f"{file}: larger than {FILE_BYTES_MAX} bytes")
    for start, name, conversion in BINARY_FORMATS:
        if re.match(b"%b(?:%b)" % (DER_SEQUENCE, start), data):
            command = f"openssl {conversion} -in {shlex.quote(path)} -out NEW.pem"
            raise UsageError(f"{file}: this is {name}: convert it with {command}")
    try:
        text = decode_text(data)
    except NotUtf8 as error:
        raise UsageError(f"{file}:{error.line}: {error}") from error
    # The library skips a block that lacks its first or last line.
    rest = re.sub(r"(?s)-----BEGIN ([^-]+)-----(?:(?!-----).)*-----END \1-----", "", text)
    if re.search(r"-----(?:BEGIN|END)|\n-{1,5}[BEGI]*\Z", rest):
        raise UsageError(f"{file}: a PEM block is incomplete: copy the whole file again")
    return text.encode()
