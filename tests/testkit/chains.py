"""Certificate chains with chosen dates."""

from __future__ import annotations

import datetime

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec


def write_chain(file, *, leaf=(-9, 90), intermediate=(-99, 999)):
    """Write a key, its certificate for shop.test and its issuer. Each pair has the first and last
    day, counted from now. Returns the two certificates."""
    now = datetime.datetime.now(datetime.UTC)
    issuer = x509.Name.from_rfc4514_string("CN=root")
    key = ec.generate_private_key(ec.SECP256R1())
    chain = []
    for name, days, extension in (
        ("middle", intermediate, x509.BasicConstraints(ca=True, path_length=None)),
        ("shop.test", leaf, x509.SubjectAlternativeName([x509.DNSName("shop.test")])),
    ):
        signer, key = key, ec.generate_private_key(ec.SECP256R1())
        subject = x509.Name.from_rfc4514_string(f"CN={name}")
        dates = (now + datetime.timedelta(each) for each in days)
        serial = x509.random_serial_number()
        builder = x509.CertificateBuilder(issuer, subject, key.public_key(), serial, *dates)
        builder = builder.add_extension(extension, critical=False)
        chain.insert(0, builder.sign(signer, hashes.SHA256()))
        issuer = subject
    pem = serialization.Encoding.PEM
    head = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    file.write_bytes(head + b"".join(each.public_bytes(pem) for each in chain))
    return chain
