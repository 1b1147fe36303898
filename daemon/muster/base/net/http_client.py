"""A client for HTTP services that know the addresses of nodes, or that deliver alerts.

Each request has a connection of its own, because there is one in many seconds. The server's
certificate is always verified. A caller limits the time by cancelling. Redirects are not followed:
the next server may be somebody else's, and a message sent by POST would not arrive there.
"""

from __future__ import annotations

import contextlib
import ipaddress
import re
import ssl
import urllib.parse
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import h11
import msgspec
import trio

from muster.base.world import Offload
from muster.version import __version__
from muster_protocol.base.addresses import basic_auth_of
from muster_protocol.errors import first_of
from muster_protocol.text import NotUtf8, decode_text

# --- proxies --------------------------------------------------------------------------------------
# The proxy through which this host reaches HTTP servers, if its environment names one.


class Proxy(msgspec.Struct, frozen=True):
    """`login`: the value of the header Proxy-Authorization, or ""."""

    host: str
    port: int
    login: str


def proxy_for(scheme: str, host: str, port: int) -> Proxy | None:
    """`https_proxy`, `http_proxy`, `all_proxy` and `no_proxy` mean what they mean to curl, but this
    host itself needs no proxy. Errors: OSError if the proxy speaks something else than HTTP."""
    # It loads slowly, and most hosts never need it.
    from urllib.request import getproxies, proxy_bypass

    proxies = getproxies()
    url = proxies.get(scheme) or proxies.get("all")
    if not url or _is_exempt_address(host, proxies.get("no", "")):
        return None
    if proxy_bypass(f"{host}:{port}", proxies):
        return None
    parts = urllib.parse.urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme != "http" or not parts.hostname:
        raise OSError(f"{scheme}_proxy in the environment does not begin with http://HOST")
    return Proxy(parts.hostname, parts.port or 1080, basic_auth_of(parts))


def _is_exempt_address(host: str, networks: str) -> bool:
    """Whether this is an address of this host, or of one of the networks in `no_proxy`."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    for network in networks.split(","):
        with contextlib.suppress(ValueError):  # a name
            if address in ipaddress.ip_network(network.strip(), strict=False):
                return True
    return address.is_loopback


# --- http client ----------------------------------------------------------------------------------

BODY_BYTES_MAX: Final = 16 * 2**20
"""Consul describes a node in 1.5 KB, so this holds ten times the largest simulated cluster."""

REASON_CHARACTERS_MAX: Final = 300

USER_AGENT: Final = f"muster/{__version__}"
"""Some servers refuse requests that do not say who asks."""


class _Failure(msgspec.Struct):
    """How Kubernetes, and many others, describe an error."""

    message: str


class Response:
    """A server's reply. `headers` has their names in lower case."""

    def __init__(self, stream: trio.abc.Stream, connection: h11.Connection) -> None:
        self.status = 0
        self.headers: dict[str, str] = {}
        self._stream = stream
        self._connection = connection

    async def begin(self) -> None:
        """Read the status and the headers."""
        while not isinstance(event := await self._next_event(), h11.Response):
            pass  # such as 100 Continue
        self.status = event.status_code
        self.headers = {name.decode(): value.decode("latin-1") for name, value in event.headers}

    async def receive(self) -> bytes:
        """The next piece of the body, as soon as the server sends it. b"" at the end."""
        while isinstance(event := await self._next_event(), h11.Data):
            if event.data:
                return bytes(event.data)
        return b""

    async def read(self) -> bytes:
        """The rest of the body. Errors: OSError if it is too long, or if the status is an error."""
        body = bytearray()
        while piece := await self.receive():
            body += piece
            if len(body) > BODY_BYTES_MAX:
                raise OSError(f"the answer is longer than {BODY_BYTES_MAX} bytes")
        if 300 <= self.status < 400:
            # The path may be a secret.
            place = urllib.parse.urlsplit(self.headers.get("location", ""))
            where = f" at {place.scheme}://{place.hostname}" if place.hostname else ""
            raise OSError(f"status {self.status}: it has moved to another URL{where}")
        if self.status >= 300:
            text = body.decode(errors="replace")
            with contextlib.suppress(ValueError):
                text = msgspec.json.decode(body, type=_Failure).message
            reason = " ".join(text.split())[:REASON_CHARACTERS_MAX]
            raise OSError(f"status {self.status}: {reason}")
        return bytes(body)

    async def _next_event(self) -> h11.Event:
        while not isinstance(event := self._connection.next_event(), h11.Event):
            self._connection.receive_data(bytes(await self._stream.receive_some()))
        return event


class HttpClient:
    """Sends requests to one server."""

    def __init__(
        self, url: str, *, offload: Offload, token_file: str = "", ca_file: str = ""
    ) -> None:
        """`url`: where the server's paths begin, such as `https://consul.example:8501`.
        `token_file`: has the bearer token, and is read for each request, because tokens are
        renewed. `ca_file`: the authorities that may sign the server's certificate, instead of those
        that this host trusts. Errors: ValueError, with what is wrong with the URL."""
        parts = urllib.parse.urlsplit(url)
        if parts.scheme not in ("http", "https") or not parts.hostname:
            raise ValueError(f"{url!r} does not begin with http://HOST or https://HOST")
        self._host = parts.hostname
        self._port = parts.port or {"http": 80, "https": 443}[parts.scheme]
        self._server = parts.netloc.rpartition("@")[2]
        self._path = parts.path.rstrip("/")
        self._scheme = parts.scheme
        self._login = basic_auth_of(parts)
        self._proxy: Proxy | None = None
        self._offload = offload
        self._token_file = token_file
        self._ca_file = ca_file
        self._context: ssl.SSLContext | None = None
        """Cached, because it takes 0.1 s to load the authorities of a host."""

    @contextlib.asynccontextmanager
    async def request(
        self, method: str, target: str, body: bytes = b"", *, kind: str = ""
    ) -> AsyncIterator[Response]:
        """Send a request. `target`: path and query. `kind`: the body's media type. Errors: OSError
        with one line for an operator, also while the body is read."""
        place = self._server
        try:
            login = await self._offload.run(self._prepare, kind="read")
            at = (self._host, self._port)
            if self._proxy is not None:
                at = (self._proxy.host, self._proxy.port)
                place += f", through the proxy {self._proxy.host}"
            async with await trio.open_tcp_stream(*at) as connected:
                stream: trio.abc.Stream = connected
                if self._context is not None:
                    if self._proxy is not None:
                        await self._open_tunnel(stream, self._proxy)
                    stream = trio.SSLStream(
                        stream, self._context, server_hostname=self._host, https_compatible=True
                    )
                connection = h11.Connection(h11.CLIENT)
                await stream.send_all(self._encoded(connection, method, target, login, body, kind))
                response = Response(stream, connection)
                await response.begin()
                yield response
        except (OSError, h11.RemoteProtocolError, trio.BrokenResourceError) as error:
            self._context = None  # its authorities may be outdated
            reason = error.__cause__ or error  # trio gives the system's own error as the cause
            if isinstance(reason, BaseExceptionGroup):  # one error for each address of a name
                reason = first_of(reason)
            raise OSError(f"{place}: {reason}") from error

    async def _open_tunnel(self, stream: trio.abc.Stream, proxy: Proxy) -> None:
        """Have the proxy connect `stream` with the server."""
        host = f"[{self._host}]" if ":" in self._host else self._host
        server = f"{host}:{self._port}"
        headers = [("host", server), ("user-agent", USER_AGENT)]
        if proxy.login:
            headers.append(("proxy-authorization", proxy.login))
        connection = h11.Connection(h11.CLIENT)
        request = h11.Request(method="CONNECT", target=server, headers=headers)
        await stream.send_all(connection.send(request) or b"")
        connection.send(h11.EndOfMessage())
        reply = Response(stream, connection)
        await reply.begin()
        if reply.status >= 300:
            await reply.read()  # raises the error

    def _encoded(
        self,
        connection: h11.Connection,
        method: str,
        target: str,
        login: str,
        body: bytes,
        kind: str,
    ) -> bytes:
        headers = [
            ("host", self._server),
            ("user-agent", USER_AGENT),
            ("connection", "close"),
            ("content-length", str(len(body))),
        ]
        if login:
            headers.append(("authorization", login))
        if kind:
            headers.append(("content-type", kind))
        target = self._path + target
        if self._proxy is not None and self._context is None:
            target = f"http://{self._server}{target}"
            if self._proxy.login:
                headers.append(("proxy-authorization", self._proxy.login))
        request = h11.Request(method=method, target=target, headers=headers)
        events = (request, h11.Data(data=body), h11.EndOfMessage())
        return b"".join(connection.send(event) or b"" for event in events)

    def _prepare(self) -> str:
        """Read the environment and the files. Returns the value of the header Authorization."""
        self._proxy = proxy_for(self._scheme, self._host, self._port)
        if self._scheme == "https" and self._context is None:
            self._context = trusted(self._ca_file)
        if not self._token_file:
            return self._login
        try:
            token = decode_text(Path(self._token_file).read_bytes()).strip()
        except NotUtf8 as error:
            raise OSError(f"{self._token_file}: {error}") from error
        if not re.fullmatch("[!-~]+", token):
            raise OSError(f"{self._token_file} does not hold one token")
        return f"Bearer {token}"


def trusted(ca_file: str) -> ssl.SSLContext:
    """Trust servers whose certificates these authorities have signed. "": those that this host
    trusts. It reads files. Errors: OSError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # verifies certificate and host name
    if not ca_file:
        context.load_default_certs()
        return context
    try:
        context.load_verify_locations(ca_file)
    except OSError as error:
        raise OSError(f"{ca_file}: {error.strerror}") from None
    return context
