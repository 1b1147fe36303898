"""The secrets that a node holds, and all keys that are derived from them.

**Derived keys** stand in one table: all that are derived from the cluster secret.

HKDF-SHA256 (RFC 5869) turns one secret into independent keys. `info` separates them: it joins the
purpose's text, the cluster's label and anything the purpose adds (a node id) with zero bytes,
which the first two cannot contain. The texts are part of the wire format: changing one requires a
new major version.

**The keyring** has the cluster secrets that a node holds, the primary first.

A node seals with the primary and opens with any key of the ring. So three steps rotate a secret
without an interruption, each done on all hosts before the next: **install** the new secret (now
all can open with it), **use** it (now all seal with it), **remove** the old one.

A ring is immutable. Each step returns a new one, and the node hands it to its packet sealer and
TLS contexts. Only a key's id (`KEY_ID`) is ever shown, also in the `repr` of keys and
rings.

The secret file has one base64 secret per line, the primary first; `#` starts a comment. Errors
name the line and never quote it.

**Without a secret.** Packet "keys" for a cluster without a secret: no secrecy and no
authentication.

They serve `--insecure` on loopback, and tests. The packet sealer stays the same and only gets
this cipher: the body stays in the clear, and a CRC-32 over associated data and body replaces the
tag. So it still detects damage, foreign labels and redirected packets, and packet captures are
readable. But anybody can forge a packet.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import zlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final, NewType, Protocol

import msgspec
from cryptography.exceptions import InvalidTag, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from muster_protocol.errors import IdentityError, UsageError
from muster_protocol.limits import SECRETS_MAX

SECRET_BYTES: Final = 32
"""The size of a cluster secret: as long as the longest key derived from it."""


class Derivation(msgspec.Struct, frozen=True):
    """One row: the text that separates this key from others, and its length."""

    info: bytes
    key_bytes: int


KEY_ID: Final = Derivation(b"muster key id", 3)
"""Shown to operators and sent in every packet. These 24 bits of a one-way function distinguish a
handful of secrets and labels, and reveal nothing about the secret."""

PACKET_KEY: Final = Derivation(b"muster packet key", 32)
"""The AES-256-GCM-SIV key of one boot of one node. The salt is the boot salt, and `info` also holds
the node id."""

AUTHORITY_KEY: Final = Derivation(b"muster certificate authority", 32)
"""Seed of the cluster CA's Ed25519 key."""

AUTHORITY_SERIAL: Final = Derivation(b"muster certificate authority serial", 19)
"""The authority's serial number. 19 bytes stay positive in DER; RFC 5280 allows 20."""

FILE_KEY: Final = Derivation(b"muster file key", 32)
"""The AES-256-GCM-SIV key for the secret files of programs in the store."""

KEEPER_KEY: Final = Derivation(b"muster keeper key", 32)
"""Authenticates the packets of keepers. They and the workers get this key, and not the secret."""


def derive(
    row: Derivation, secret: bytes, label: str, *, salt: bytes | None = None, extra: bytes = b""
) -> bytes:
    """Derive the key of `row`. This takes about 10 µs, so callers cache the result."""
    assert len(secret) == SECRET_BYTES
    assert "\0" not in label
    info = b"\0".join((row.info, label.encode(), extra))
    return HKDF(hashes.SHA256(), row.key_bytes, salt, info).derive(secret)


KeyId = NewType("KeyId", str)
"""Identifies a secret under a label: six hexadecimal digits."""


class Aead(Protocol):
    """Authenticated encryption with associated data, with the interface of `cryptography`."""

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        """The ciphertext with a tag of 16 bytes."""

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        """The plaintext. Errors: cryptography.exceptions.InvalidTag."""


@dataclass(frozen=True, slots=True)
class Key:
    """One cluster secret under the cluster's label."""

    secret: bytes = field(repr=False)
    label: str
    id: KeyId

    @classmethod
    def of(cls, secret: bytes, label: str) -> Key:
        return cls(secret, label, KeyId(derive(KEY_ID, secret, label).hex()))

    def packet_cipher(self, node_id: bytes, boot_salt: bytes) -> Aead:
        """The cipher for all packets that one boot of one node seals with this secret."""
        key = derive(PACKET_KEY, self.secret, self.label, salt=boot_salt, extra=node_id)
        return AESGCMSIV(key)

    def file_cipher(self) -> Aead:
        """The cipher for the secret files of programs."""
        return AESGCMSIV(derive(FILE_KEY, self.secret, self.label))


class Keyring:
    """One to `SECRETS_MAX` keys of one label, the primary first. Immutable."""

    def __init__(self, secrets: Iterable[bytes], *, label: str) -> None:
        """Errors: IdentityError for no, too many, wrongly sized or clashing secrets, and if this
        host has no cipher for them."""
        self.label = label
        self.keys = tuple(Key.of(_sized(secret), label) for secret in secrets)
        self.keeper_keys = tuple(derive(KEEPER_KEY, key.secret, label) for key in self.keys)
        self._by_id = {bytes.fromhex(key.id): key for key in self.keys}
        if not 1 <= len(self.keys) <= SECRETS_MAX:
            raise IdentityError(
                f"a keyring holds 1 to {SECRETS_MAX} cluster secrets, not {len(self.keys)}"
            )
        if len(self._by_id) < len(self.keys):
            raise IdentityError("two cluster secrets have the same key id: remove one of them")
        try:
            self.primary.file_cipher()
        except UnsupportedAlgorithm as error:
            raise IdentityError(
                "the Python package cryptography of this host has no AES-GCM-SIV; install one that "
                "was built with OpenSSL 3.2 or later, such as the wheel from PyPI"
            ) from error

    def __repr__(self) -> str:
        return f"Keyring({', '.join(key.id for key in self.keys)}; label={self.label!r})"

    @property
    def primary(self) -> Key:
        return self.keys[0]

    @property
    def ids(self) -> tuple[KeyId, ...]:
        """The ids of all keys, the primary's first."""
        return tuple(key.id for key in self.keys)

    def find(self, key_id: bytes) -> Key | None:
        """The key with the id from a packet's header."""
        return self._by_id.get(key_id)

    def install(self, secret: bytes) -> Keyring:
        """The ring with `secret` added at its end, or unchanged if it has it already."""
        if any(key.secret == secret for key in self.keys):
            return self
        return Keyring([*(key.secret for key in self.keys), secret], label=self.label)

    def use(self, key_id: str) -> Keyring:
        """The ring with that key as its primary. Errors: UsageError if the ring lacks it."""
        chosen = self._named(key_id)
        others = (key.secret for key in self.keys if key.id != chosen.id)
        return Keyring([chosen.secret, *others], label=self.label)

    def remove(self, key_id: str) -> Keyring:
        """The ring without that key. Errors: UsageError if it is the primary or missing."""
        removed = self._named(key_id)
        if removed.id == self.primary.id:
            raise UsageError(f"key {key_id} is the primary: use another one before removing it")
        remaining = (key.secret for key in self.keys if key.id != removed.id)
        return Keyring(remaining, label=self.label)

    def _named(self, key_id: str) -> Key:
        for key in self.keys:
            if key.id == key_id:
                return key
        raise UsageError(f"no key {key_id} in the keyring; it holds {', '.join(self.ids)}")


def parse_secrets(text: str) -> tuple[bytes, ...]:
    """The secrets of a secret file, in their order.

    Errors: IdentityError with the line's number, and without any part of the line.
    """
    seen: dict[bytes, int] = {}
    for number, line in enumerate(text.split("\n"), start=1):
        encoded = line.partition("#")[0].strip()
        if not encoded:
            continue
        try:
            secret = base64.b64decode(encoded, validate=True)
        except (binascii.Error, ValueError) as error:
            raise IdentityError(f"line {number}: not a base64 cluster secret") from error
        if len(secret) != SECRET_BYTES:
            raise IdentityError(
                f"line {number}: a cluster secret has {SECRET_BYTES} bytes, this has {len(secret)}"
            )
        if secret in seen:
            raise IdentityError(f"line {number}: the same secret as line {seen[secret]}")
        seen[secret] = number
    if not seen:
        raise IdentityError(
            "no cluster secret in it: copy the file of another host, or remove it and make the "
            "first with `muster keys generate`"
        )
    return tuple(seen)


def format_secrets(secrets: Iterable[bytes], *, comment: str = "") -> str:
    """The text of a secret file; `muster keys generate` prints it for one new secret."""
    lines = [f"# {line}" for line in comment.split("\n") if line]
    lines += [base64.b64encode(_sized(secret)).decode() for secret in secrets]
    return "\n".join(lines) + "\n"


def _sized(secret: bytes) -> bytes:
    if len(secret) != SECRET_BYTES:
        raise IdentityError(f"a cluster secret has {SECRET_BYTES} bytes, not {len(secret)}")
    return secret


_TAG_BYTES: Final = 16
"""As long as the real tag, so that both modes leave the same space in a packet."""


class _Checksum:
    """An `Aead` that detects damage but does not encrypt."""

    def encrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        return data + self._tag(nonce, data, associated_data)

    def decrypt(self, nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        body = data[:-_TAG_BYTES]
        tag = data[-_TAG_BYTES:]
        if tag != self._tag(nonce, body, associated_data):
            raise InvalidTag
        return body

    @staticmethod
    def _tag(nonce: bytes, data: bytes, associated_data: bytes | None) -> bytes:
        checksum = zlib.crc32(data, zlib.crc32(associated_data or b"", zlib.crc32(nonce)))
        return checksum.to_bytes(4, "big").ljust(_TAG_BYTES, b"\0")


class InsecureKeys:
    """Replaces a `Keyring` if there is no secret. The same object is also the ring's only key."""

    def __init__(self, *, label: str) -> None:
        self.label = label
        self.keeper_keys = (derive(KEEPER_KEY, bytes(SECRET_BYTES), label),)
        self._id = hashlib.sha256(b"muster insecure\0" + label.encode()).digest()[:3]

    @property
    def id(self) -> KeyId:
        return KeyId(self._id.hex())

    @property
    def primary(self) -> InsecureKeys:
        return self

    def find(self, key_id: bytes) -> InsecureKeys | None:
        return self if key_id == self._id else None

    def packet_cipher(self, node_id: bytes, boot_salt: bytes) -> Aead:  # noqa: ARG002 (see Key)
        return _Checksum()

    def file_cipher(self) -> Aead:
        return _Checksum()
