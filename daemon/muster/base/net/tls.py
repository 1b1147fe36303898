"""Secure streams between nodes with TLS 1.3, which verifies both sides.

The certificates come from the keyring (`base.crypto.certificates`). A node trusts every secret in
it, and issues its own certificate with the primary. An `SSLContext` cannot forget a secret, so a
change of the keyring builds new contexts. `PeerStreams` closes streams whose peer used a removed
secret.

This module runs TLS over OpenSSL's memory buffers instead of `trio.SSLStream`. When a handshake
fails, trio (0.35) raises without sending the alert that OpenSSL has written. The other side would
see a lost connection instead of "wrong secret". In TLS 1.3 the client finishes its handshake before
the server may refuse it, so the alert arrives in place of the first answer. `explain` finds the
cause in a broken stream's exception.

`load_cert_chain` needs a path, so the key goes through an anonymous file in memory and never
reaches a disk. There are no session tickets, because a resumed session would outlive the secret
that verified it.
"""

from __future__ import annotations

import contextlib
import os
import ssl
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Protocol

import msgspec
import trio

from muster.base.linux import memfd_create
from muster.base.locks import take
from muster_protocol.base.crypto.certificates import (
    LEAF_KEY_BYTES,
    LEAF_SERIAL_BYTES,
    Leaf,
    authority_pem,
    issue_leaf,
    peer_identity,
)
from muster_protocol.base.crypto.keyring import KeyId, Keyring
from muster_protocol.errors import RemoteError
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster.base.endpoints import ByteStream
    from muster.base.world import Clock, Entropy

HANDSHAKE_TIMEOUT_S: Final = 5.0
"""The timeout from the first byte to a verified peer. A handshake takes 4 ms of CPU and two round
trips; the rest allows for a loaded host."""

CLOSE_TIMEOUT_S: Final = 0.1
"""The timeout for sending the closing alert. A peer that does not read gets none."""

RECORD_BYTES: Final = 64 * 1024
"""Bytes encrypted and sent at a time, so that memory never holds a large frame twice."""


class SecuredStream(msgspec.Struct, frozen=True):
    """A stream with its peer's identity. `node_id` and `key_id` are None if no certificate proves
    them."""

    stream: ByteStream
    node_id: NodeId | None
    key_id: KeyId | None


class StreamSecurity(Protocol):
    """The security layer that `PeerStreams` puts around every stream."""

    async def secure(self, stream: ByteStream, *, is_server: bool) -> SecuredStream:
        """Errors: RemoteError wrong-secret, certificate, not-tls, timeout or broken. The caller
        closes `stream`."""

    def trusts(self, key_id: KeyId | None) -> bool:
        """Whether the secret that secured a stream is still in the keyring."""


class PlainSecurity:
    """No security: for `--insecure`, and for the simulator, whose network has no eavesdroppers."""

    async def secure(self, stream: ByteStream, *, is_server: bool) -> SecuredStream:  # noqa: ARG002
        return SecuredStream(stream, None, None)

    def trusts(self, key_id: KeyId | None) -> bool:
        return key_id is None


class TlsSecurity:
    """Mutual TLS 1.3 under a keyring."""

    def __init__(
        self, keyring: Keyring, *, node_id: NodeId, clock: Clock, entropy: Entropy
    ) -> None:
        self._node_id = node_id
        self._clock = clock
        self._entropy = entropy
        self.replace_keyring(keyring)

    def replace_keyring(self, keyring: Keyring) -> None:
        """Use another keyring from the next handshake on, and issue a new leaf certificate.

        Errors: OSError if the process is out of descriptors; then nothing has changed.
        """
        leaf = issue_leaf(
            keyring.primary,
            node_id=self._node_id,
            key_seed=self._entropy.token_bytes(LEAF_KEY_BYTES),
            serial=int.from_bytes(self._entropy.token_bytes(LEAF_SERIAL_BYTES), "big") | 1,
        )
        authorities = [authority_pem(key) for key in keyring.keys]
        server = make_context(leaf, authorities, is_server=True)
        client = make_context(leaf, authorities, is_server=False)
        self._label = keyring.label
        self._keys = keyring.ids
        self._server = server
        self._client = client

    async def secure(self, stream: ByteStream, *, is_server: bool) -> SecuredStream:
        context = self._server if is_server else self._client
        tls = TlsStream(stream, context, is_server=is_server, clock=self._clock)
        with self._clock.move_on_after(HANDSHAKE_TIMEOUT_S) as scope:
            try:
                der = await tls.handshake()
            except trio.BrokenResourceError as error:
                raise explain(error) from error
        if scope.cancelled_caught:
            raise RemoteError("timeout", f"no TLS handshake within {HANDSHAKE_TIMEOUT_S:.0f} s")
        peer = peer_identity(der, label=self._label)
        return SecuredStream(tls, peer.node_id, peer.key_id)

    def trusts(self, key_id: KeyId | None) -> bool:
        return key_id in self._keys


class TlsStream:
    """A `ByteStream` inside TLS. One task may send while another receives."""

    def __init__(
        self, stream: ByteStream, context: ssl.SSLContext, *, is_server: bool, clock: Clock
    ) -> None:
        self._stream = stream
        self._clock = clock
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        self._send_lock = trio.Lock()
        self._is_closed = False

    @property
    def remote(self) -> Address:
        return self._stream.remote

    async def handshake(self) -> bytes:
        """Do the handshake, and return the peer's verified certificate (DER).

        Errors: trio.BrokenResourceError. If this side refuses the peer, the peer gets an alert.
        """
        while True:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await self._flush()
                await self._feed()
            except ssl.SSLError as error:
                with contextlib.suppress(trio.BrokenResourceError):
                    await self._flush()  # send the alert, which tells the peer the reason
                raise trio.BrokenResourceError("TLS handshake failed") from error
        await self._flush()
        der = self._tls.getpeercert(binary_form=True)
        assert der is not None
        return der

    async def send_all(self, data: bytes) -> None:
        view = memoryview(data)
        await take(self._send_lock)
        try:
            self._check_open()
            self._encrypt(view[:RECORD_BYTES])
            await self._stream.send_all(self._outgoing.read())
            while view := view[RECORD_BYTES:]:
                self._check_open()
                self._encrypt(view[:RECORD_BYTES])
                await self._flush()
        finally:
            self._send_lock.release()

    def send_nowait(self, data: bytes) -> bool:
        self._check_open()
        self._encrypt(memoryview(data))
        return self._stream.send_nowait(self._outgoing.read())

    def _encrypt(self, data: memoryview) -> None:
        if data:
            try:
                self._tls.write(data)
            except ssl.SSLError as error:
                raise trio.BrokenResourceError("TLS stream broken") from error

    async def receive_some(self, bytes_max: int) -> bytes:
        """This never sends, so it never waits for a peer that does not read. Otherwise two peers
        that send to each other could block for ever. The next `send_all` carries TLS's reply to a
        key update, as RFC 8446 (4.6.3) intends."""
        while True:
            self._check_open()
            if self._has_read_all:
                await self._feed()
            try:
                return self._tls.read(bytes_max)
            except ssl.SSLWantReadError:
                await self._feed()
            except ssl.SSLZeroReturnError:
                return b""
            except ssl.SSLError as error:
                raise trio.BrokenResourceError("TLS stream broken") from error

    async def aclose(self) -> None:
        if self._is_closed:
            await self._stream.aclose()
            return
        self._is_closed = True
        try:
            self._send_lock.acquire_nowait()
        except trio.WouldBlock:
            pass  # another task is in the middle of a record, so no alert can be sent
        else:
            try:
                with self._clock.move_on_after(CLOSE_TIMEOUT_S):
                    await self._send_close_alert()
            finally:
                self._send_lock.release()
        finally:
            await self._stream.aclose()

    def detach(self) -> ByteStream:
        """The stream below, for bytes without TLS. The peer must have nothing more to send inside
        TLS, and gets no closing alert: it would be the first of those bytes."""
        assert self._has_read_all
        self._is_closed = True
        return self._stream

    @property
    def _has_read_all(self) -> bool:
        """Whether a read would find no data. This is the usual case, and the check costs less than
        the exception of such a read."""
        incoming = self._incoming
        return not (incoming.pending or incoming.eof or self._tls.pending())

    def _check_open(self) -> None:
        if self._is_closed:
            raise trio.ClosedResourceError("TLS stream closed")

    async def _send_close_alert(self) -> None:
        with contextlib.suppress(ssl.SSLError):  # raised while the peer's alert is missing
            self._tls.unwrap()
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await self._flush()

    async def _feed(self) -> None:
        data = await self._stream.receive_some(RECORD_BYTES)
        if data:
            self._incoming.write(data)
        else:
            self._incoming.write_eof()

    async def _flush(self) -> None:
        """Send the bytes that TLS has produced."""
        if data := self._outgoing.read():
            await self._stream.send_all(data)


async def shown_certificate(stream: ByteStream, clock: Clock) -> bytes:
    """The unverified certificate (DER) of the node that accepts `stream`, to show operators the
    reason of a refusal. The caller closes `stream`.

    Errors: RemoteError not-tls, timeout or broken.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    tls = TlsStream(stream, context, is_server=False, clock=clock)
    with clock.move_on_after(HANDSHAKE_TIMEOUT_S):
        try:
            return await tls.handshake()
        except trio.BrokenResourceError as error:
            raise explain(error) from error
    raise RemoteError("timeout", f"no TLS handshake within {HANDSHAKE_TIMEOUT_S:.0f} s")


def make_context(leaf: Leaf, authorities: Iterable[bytes], *, is_server: bool) -> ssl.SSLContext:
    """A context for TLS 1.3 only. The peer must show a certificate of one of `authorities`
    (PEM)."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the node id counts, not the host name: see `peer_identity`
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    # A stream without TLS's close_notify was truncated. Python before 3.11.3 hides that.
    context.options &= ~ssl.OP_IGNORE_UNEXPECTED_EOF
    if is_server:
        context.num_tickets = 0
    context.load_verify_locations(cadata=b"".join(authorities).decode())
    fd = memfd_create("muster-leaf")
    with os.fdopen(fd, "wb") as file:
        file.write(leaf.private_key_pem + leaf.certificate_pem)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{fd}")
    return context


_CAUSES: Final = {
    "TLSV1_ALERT_UNKNOWN_CA": "wrong-secret",
    "TLSV1_ALERT_DECRYPT_ERROR": "wrong-secret",
    "SSLV3_ALERT_BAD_CERTIFICATE": "wrong-secret",
    "SSLV3_ALERT_CERTIFICATE_UNKNOWN": "wrong-secret",
    "PEER_DID_NOT_RETURN_A_CERTIFICATE": "certificate",
    "TLSV13_ALERT_CERTIFICATE_REQUIRED": "certificate",
}
"""Our causes for OpenSSL's errors. All others count as "not-tls"."""

_CUT: Final = "UNEXPECTED_EOF_WHILE_READING"
"""OpenSSL 3 reports a closed connection like this, as when a dialler has given up."""

_MESSAGES: Final = {
    "wrong-secret": "the other node refused this node's cluster secret",
    "certificate": "the other node showed no certificate",
    "not-tls": "the other node does not speak TLS 1.3",
}


def explain(error: BaseException) -> RemoteError:
    """Turn the exception of a broken stream into a RemoteError with the cause."""
    reason: BaseException | None = error
    while reason is not None and not isinstance(reason, ssl.SSLError):
        reason = reason.__cause__
    if reason is None or isinstance(reason, ssl.SSLEOFError) or reason.reason == _CUT:
        return RemoteError("broken", "the connection broke during the TLS handshake")
    if isinstance(reason, ssl.SSLCertVerificationError):
        return RemoteError("wrong-secret", "the other node has another cluster secret")
    cause = _CAUSES.get(reason.reason or "", "not-tls")
    return RemoteError(cause, f"{_MESSAGES[cause]} ({reason.reason})")
