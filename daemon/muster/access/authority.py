"""The certificate authority of `muster-api`.

It is not the one of the members, whose certificates prove membership. Nor is it derived from the
cluster secret, because tokens carry its fingerprint and must outlast a rotation. So it is random,
and stored like a secret file. Its keys are ECDSA P-256, since browsers refuse Ed25519.
"""

from __future__ import annotations

import datetime
import ipaddress
import re
from collections.abc import Sequence
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from muster_protocol.access.tokens import fingerprint_of
from muster_protocol.control.access import CertificateResult
from muster_protocol.errors import UsageError

CERTIFICATE_DAYS: Final = 397
"""The longest lifetime that browsers accept."""

AUTHORITY_DAYS: Final = 100 * 365

BACKDATED: Final = datetime.timedelta(days=1)
"""For clients whose clocks are behind."""


class Authority:
    """The CA's certificate with its key."""

    def __init__(self, pem: bytes) -> None:
        """`pem`: from `new_authority`."""
        key = serialization.load_pem_private_key(pem, None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._key = key
        self._certificate = x509.load_pem_x509_certificate(pem)

    @property
    def fingerprint(self) -> str:
        """The fingerprint by which a token names this authority."""
        return fingerprint_of(self._certificate.public_bytes(serialization.Encoding.DER))

    def issue(self, names: Sequence[str], *, wall: float, peer: str = "") -> CertificateResult:
        """A server certificate for these host names and addresses. `peer`: the name of a service
        with its own authority, whose servers are also each other's clients. Nothing renews their
        certificates while they run. Errors: UsageError."""
        days = AUTHORITY_DAYS if peer else CERTIFICATE_DAYS
        uses = [ExtendedKeyUsageOID.SERVER_AUTH]
        uses += [ExtendedKeyUsageOID.CLIENT_AUTH] if peer else []
        key = ec.generate_private_key(ec.SECP256R1())
        alternatives = [_alternative_name(name) for name in dict.fromkeys(names)]
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, peer or "muster-api")])
        certificate = (
            _builder(subject, key, self._key, wall=wall, days=days, is_ca=False)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
            .sign(self._key, hashes.SHA256())
        )
        return CertificateResult(
            certificate=_certificate_pem(certificate).decode(),
            key=_key_pem(key).decode(),
            authority=_certificate_pem(self._certificate).decode(),
        )


def new_authority(cluster: str, *, wall: float) -> bytes:
    """The certificate and the key of a new CA, in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"muster cluster {cluster[:8]}")])
    builder = _builder(name, key, key, wall=wall, days=AUTHORITY_DAYS, is_ca=True)
    return _certificate_pem(builder.issuer_name(name).sign(key, hashes.SHA256())) + _key_pem(key)


def _builder(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    signer: ec.EllipticCurvePrivateKey,
    *,
    wall: float,
    days: int,
    is_ca: bool,
) -> x509.CertificateBuilder:
    """With the extensions that OpenSSL's strict checks require."""
    begins = datetime.datetime.fromtimestamp(wall, datetime.UTC) - BACKDATED
    usage = x509.KeyUsage(
        digital_signature=not is_ca,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
    issued_by = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(begins)
        .not_valid_after(begins + datetime.timedelta(days=days))
        .add_extension(x509.BasicConstraints(is_ca, 0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .add_extension(issued_by, critical=False)
    )


def _alternative_name(name: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(name))
    except ValueError:
        if not re.fullmatch(r"(\*\.)?[A-Za-z0-9_][A-Za-z0-9._-]{0,252}", name):
            raise UsageError(f"{name[:100]!r} is neither a host name nor an IP address") from None
        return x509.DNSName(name)


def _certificate_pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _key_pem(key: ec.EllipticCurvePrivateKey) -> bytes:
    pkcs8 = serialization.PrivateFormat.PKCS8
    return key.private_bytes(serialization.Encoding.PEM, pkcs8, serialization.NoEncryption())
