"""Connections to `muster-api`, which relays the control protocol inside TLS.

A token has the fingerprint of its cluster's CA. The client downloads that CA, checks it, and trusts
nothing else. A host may have a certificate of its own instead, which is verified as browsers do.
The token leaves this machine only after one of these checks.
"""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import struct
import time
from typing import Final

from muster.client._remote.addresses import CONNECT_TIMEOUT_S, KEEPALIVE_S, KEEPALIVES, Address
from muster.client.errors import malformed_token
from muster_protocol.access.tokens import fingerprint_of, parse_token
from muster_protocol.errors import UsageError

ALPN: Final = "muster/1"

RESPONSE_BYTES_MAX: Final = 16 * 1024
"""The response with the CA has about 1 KiB."""

_PEM: Final = re.compile(rb"-----BEGIN CERTIFICATE-----[\w+/=\s]+-----END CERTIFICATE-----")

_OUT_OF_DATE: Final = {
    9: ("is not yet valid", "correct the clock of the host"),
    10: ("has expired", "renew the certificate, and reload muster-api on the host"),
}
"""The cause and its fix for OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID and _CERT_HAS_EXPIRED."""

_TCP_OPTIONS: Final = {
    "TCP_NODELAY": 1,
    "TCP_KEEPIDLE": KEEPALIVE_S,
    "TCP_KEEPALIVE": KEEPALIVE_S,  # the same on macOS
    "TCP_KEEPINTVL": KEEPALIVE_S,
    "TCP_KEEPCNT": KEEPALIVES,
}


class Tls:
    """The way to one host's `muster-api`."""

    def __init__(self, address: Address, token: str, ca_file: str) -> None:
        """`ca_file`: replaces the system's CAs. Errors: UsageError; Forbidden."""
        parsed = parse_token(token)
        if parsed is None and token:
            raise malformed_token()
        if parsed is None or not parsed.fingerprint:
            what = "a token from `muster token create`"
            raise UsageError(f"{address.text} needs {what}: set MUSTER_TOKEN, or use muster login")
        self._address = address
        self._fingerprint = parsed.fingerprint
        self._pinned: ssl.SSLContext | None = None
        self._usual: ssl.SSLContext | None = None
        self._is_pinned_first = not ca_file
        try:
            self._usual = _usual_context(ca_file) if ca_file else None
        except OSError as error:
            raise UsageError(f"cannot read the CA file {ca_file}: {error.strerror}") from None

    def connect(self) -> socket.socket:
        """A verified connection. Errors: OSError."""
        try:
            return self._verified(is_pinned=self._is_pinned_first)
        except ssl.SSLCertVerificationError as first:
            try:
                sock = self._verified(is_pinned=not self._is_pinned_first)
            except ssl.SSLCertVerificationError as second:
                pinned, usual = (first, second) if self._is_pinned_first else (second, first)
                raise OSError(_why_untrusted(pinned=pinned, usual=usual)) from None
        self._is_pinned_first = not self._is_pinned_first
        return sock

    def close(self, sock: socket.socket) -> str:
        """Close a connection, and drop what it has not sent: a request must not arrive long after
        the client has given up. Returns "", because TLS has no more to say about an error."""
        with contextlib.suppress(OSError):
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            sock.shutdown(socket.SHUT_RDWR)  # a forked child may have the descriptor, too
        sock.close()
        return ""

    def _verified(self, *, is_pinned: bool) -> socket.socket:
        if is_pinned:
            context = self._pinned = self._pinned or self._trusting_the_cluster()
        else:
            context = self._usual = self._usual or _usual_context()
        sock = self._handshake(context)
        if sock.selected_alpn_protocol() != ALPN:
            sock.close()
            raise OSError("this is not muster-api, or a proxy in front of it ends TLS")
        return sock

    def _trusting_the_cluster(self) -> ssl.SSLContext:
        """A context whose only root is the CA of the token. All hosts of a cluster are equal, so
        their names do not matter."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        authority = self._download_authority()
        if fingerprint_of(authority) != self._fingerprint:
            raise OSError(
                "the token was not sent, because it is of another cluster or CA. After `muster "
                "token reset`, use a new token, and restart muster-api on the host"
            )
        context.load_verify_locations(cadata=authority)
        context.set_alpn_protocols([ALPN])
        return context

    def _download_authority(self) -> bytes:
        """The certificate that the host calls its CA, as DER. Nothing is verified yet."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        authority = self._address.text.removeprefix("https://").rstrip("/")
        response = b""
        with self._handshake(context) as sock:
            sock.sendall(f"GET /v1/ca.pem HTTP/1.0\r\nHost: {authority}\r\n\r\n".encode())
            while len(response) < RESPONSE_BYTES_MAX and (data := sock.recv(RESPONSE_BYTES_MAX)):
                response += data
                if pem := _PEM.search(response):
                    with contextlib.suppress(ValueError):  # it is no Base64
                        return ssl.PEM_cert_to_DER_cert(pem[0].decode())
        status = response.partition(b"\r\n")[0][:80].decode(errors="replace")
        raise OSError(f"it does not serve a cluster's CA at /v1/ca.pem, but answers {status!r}")

    def _handshake(self, context: ssl.SSLContext) -> ssl.SSLSocket:
        host = self._address.host
        with socket.create_connection((host, self._address.port), CONNECT_TIMEOUT_S) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _TCP_OPTIONS.items():
                if hasattr(socket, name):
                    sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
            return context.wrap_socket(sock, server_hostname=host)  # it takes the descriptor


def _usual_context(ca_file: str | None = None) -> ssl.SSLContext:
    """Threads share a context, and OpenSSL does not allow changes once it is in use."""
    context = ssl.create_default_context(cafile=ca_file)
    context.set_alpn_protocols([ALPN])
    return context


def _why_untrusted(
    *, pinned: ssl.SSLCertVerificationError, usual: ssl.SSLCertVerificationError
) -> str:
    """Explain why both checks have failed. Only the check that knows the certificate's issuer gets
    as far as its dates, so an error about dates is the real cause."""
    if dated := _OUT_OF_DATE.get(pinned.verify_code) or _OUT_OF_DATE.get(usual.verify_code):
        cause, fix = dated
        now = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime())
        return f"its certificate {cause}: if this machine's clock ({now}) is right, {fix}"
    fix = "if the host has its own certificate, name its CA in MUSTER_CA_FILE"
    return f"its certificate is not trusted ({usual.verify_message}): {fix}"
