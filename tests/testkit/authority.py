"""A certificate authority for servers of tests on 127.0.0.1, also as `server.example`."""

from __future__ import annotations

import datetime
import ipaddress
import ssl
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID


class Authority:
    """`file` has its certificate. `server` is the TLS context of a server that it has signed."""

    def __init__(self, directory: Path, name: str = "authority", *, age_days: int = 0) -> None:
        """The server's certificate is valid for a day before and after `age_days` ago."""
        key = ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        constraints = x509.BasicConstraints(ca=True, path_length=0)
        # From 3.13 on, Python's default context demands the key usage and the key identifiers.
        usage = x509.KeyUsage(False, False, False, False, False, True, True, False, False)
        issued_by = x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
        certificate = (
            _builder(subject, subject, key.public_key())
            .add_extension(constraints, critical=True)
            .add_extension(usage, critical=True)
            .sign(key, hashes.SHA256())
        )
        self.file = directory / f"{name}.crt"
        self.file.write_bytes(certificate.public_bytes(serialization.Encoding.PEM))

        server_key = ec.generate_private_key(ec.SECP256R1())
        names = [
            x509.IPAddress(ipaddress.ip_address("127.0.0.1")),
            x509.DNSName("server.example"),
        ]
        server = (
            _builder(x509.Name([]), subject, server_key.public_key(), age_days)
            .add_extension(x509.SubjectAlternativeName(names), critical=True)
            .add_extension(issued_by, critical=False)
            .sign(key, hashes.SHA256())
        )
        chain = directory / f"{name}-server.pem"
        private = server_key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
        chain.write_bytes(private + server.public_bytes(serialization.Encoding.PEM))
        self.server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.server.load_cert_chain(chain)


def _builder(subject, issuer, key, age_days=0):
    day = datetime.timedelta(days=1)
    now = datetime.datetime.now(datetime.UTC) - age_days * day
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - day)
        .not_valid_after(now + day)
    )
