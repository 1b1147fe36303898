"""Sends alerts by e-mail, with the library of Python in a thread.

A server can keep that thread waiting for ever, with a byte now and then. So whoever stops waiting
also ends the connection, and with it the thread. Whoever does that too early gets the message sent
twice: the server may have it, and only its reply is missing.
"""

from __future__ import annotations

import contextlib
import ipaddress
import smtplib
import socket
import ssl
from collections.abc import Mapping, Sequence
from email.message import EmailMessage
from email.policy import SMTP
from email.utils import formatdate, make_msgid
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import trio

from muster.base.net.http_client import REASON_CHARACTERS_MAX, trusted
from muster.health.alerts.declined import Declined
from muster_protocol.base.addresses import HostName, parse_endpoint
from muster_protocol.errors import LocalError
from muster_protocol.text import NotUtf8, decode_text

if TYPE_CHECKING:
    from muster.base.config.schema import AlertsSection
    from muster.base.world import Offload
    from muster_protocol.health.problems import Message

PORTS: Final = {"tls": 465, "starttls": 587, "none": 25}

CONNECT_TIMEOUT_S: Final = 5.0
"""How long to try each address of the server. `muster alerts test` must not wait for long."""

STEP_TIMEOUT_S: Final = 300.0
"""How long the server may take for one step (RFC 5321, 4.5.3.2)."""

DATA_TIMEOUT_S: Final = 600.0
"""How long it may take to accept the whole message, from the same list."""

Refusal = tuple[int, bytes]
"""The code and the text of a reply."""

PartlyRefused = tuple[str, Sequence[str]]
"""Which receivers do not have a message that others have, and who of them may get it later."""


class AllRefused(OSError):
    """The server refuses all receivers for good."""


class Email:
    """Sends messages to `alerts.email_to`."""

    timeout_s = 1_200.0
    """For all steps together."""

    def __init__(self, settings: AlertsSection, *, offload: Offload) -> None:
        self._settings = settings
        self._offload = offload

    async def send(self, message: Message) -> PartlyRefused | None:
        """Cancelling ends the connection."""
        session = _Session(self._settings, message)
        refused: Mapping[str, Refusal] = {}
        failed: OSError | LocalError | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_end_when_cancelled, session)
            try:
                refused = await self._offload.run(session.run, kind="email")
            except (OSError, LocalError) as error:
                failed = error
            nursery.cancel_scope.cancel()
        if isinstance(failed, smtplib.SMTPRecipientsRefused):
            refused = failed.recipients
        elif failed is not None:
            kind = Declined if _is_about_content(failed) else OSError
            raise kind(f"{self._settings.smtp}: {_reason(failed)}") from failed
        if not refused:
            return None
        text = f"{self._settings.smtp} refuses {', '.join(refused)}: "
        later = [receiver for receiver, (code, _) in refused.items() if code < 500]
        text += _reply(*next(iter(refused.values())))
        if failed is not None:
            raise OSError(text) if later else AllRefused(text)
        return text, later


def _is_about_content(error: Exception) -> bool:
    """Whether the server refuses the text, or its announced size (RFC 1870)."""
    if isinstance(error, smtplib.SMTPSenderRefused):
        return error.smtp_code == 552
    return isinstance(error, smtplib.SMTPDataError) and error.smtp_code >= 500


async def _end_when_cancelled(session: _Session) -> None:
    try:
        await trio.sleep_forever()
    finally:
        session.end()


class _Session:
    """One connection to the mail server. `run` blocks its thread, and another one calls `end`."""

    def __init__(self, settings: AlertsSection, message: Message) -> None:
        server = parse_endpoint(settings.smtp, default_port=0)
        self.host = server.name if isinstance(server, HostName) else server.host
        self.security: str = settings.smtp_security
        if self.security == "auto":
            by_port = "tls" if server.port == PORTS["tls"] else "starttls"
            self.security = "none" if server.is_loopback else by_port
        self.port = server.port or PORTS[self.security]
        self._settings = settings
        self._message = message
        self._connection: socket.socket | None = None
        self._has_ended = False

    def end(self) -> None:
        """End the connection, and let none begin."""
        self._has_ended = True
        if self._connection is not None:
            with contextlib.suppress(OSError):  # it may have ended by itself
                self._connection.shutdown(socket.SHUT_RDWR)

    def connected(self, connection: socket.socket) -> None:
        """Note the connection, for `end`. Errors: OSError if that was called already."""
        self._connection = connection.dup()  # `smtplib` replaces the original when TLS begins
        if self._has_ended:
            connection.close()
            raise OSError("it took too long to connect")

    def run(self) -> Mapping[str, Refusal]:
        """Send the message. Returns the receivers that the server refused, if others have it.
        Errors: OSError."""
        settings = self._settings
        context = None if self.security == "none" else trusted(settings.ca_file)
        password = _password(settings.smtp_password_file) if settings.smtp_password_file else ""
        try:
            tls = context if self.security == "tls" else None
            with contextlib.closing(_Smtp(self, tls)) as smtp:
                if self.security == "starttls":
                    smtp.starttls(context=context)
                if settings.smtp_user:
                    smtp.login(settings.smtp_user, password)
                refused = smtp.send_message(_mail(settings, self._message))
                with contextlib.suppress(OSError):  # the server has the message by now
                    smtp.quit()
                return refused
        finally:
            if self._connection is not None:
                self._connection.close()


class _Smtp(smtplib.SMTP):
    """Shows its session the connection, before the server says anything."""

    def __init__(self, session: _Session, context: ssl.SSLContext | None) -> None:
        self._session = session
        self._tls = context
        super().__init__(session.host, session.port, "", timeout=STEP_TIMEOUT_S)
        assert self.sock is not None
        self.local_hostname = ehlo_name(self.sock.getsockname()[0])

    def data(self, msg: Any) -> tuple[int, bytes]:
        """Send the text of the message, and wait until the server has accepted it."""
        assert self.sock is not None
        self.sock.settimeout(DATA_TIMEOUT_S)
        reply = super().data(msg)
        self.sock.settimeout(CONNECT_TIMEOUT_S)  # QUIT can do without a reply
        return reply

    def _get_socket(self, host: str, port: int, timeout: float) -> socket.socket:
        connection = socket.create_connection((host, port), CONNECT_TIMEOUT_S)
        connection.settimeout(timeout)
        self._session.connected(connection)
        if self._tls is None:
            return connection
        return self._tls.wrap_socket(connection, server_hostname=host)


def ehlo_name(address: str) -> str:
    """This host's name for a server to which it speaks from `address`: its full name, or else the
    address (RFC 5321, 4.1.3). Servers refuse names such as localhost."""
    if not ipaddress.ip_address(address).is_loopback:  # this host's own server takes any name
        name = socket.getfqdn()
        if "." in name and not name.startswith("localhost."):
            return name
    return f"[IPv6:{address}]" if ":" in address else f"[{address}]"


def _mail(settings: AlertsSection, message: Message) -> EmailMessage:
    # Any server takes this form, and may pass it on. A line of plain text may have 998 characters,
    # and Python would begin a long subject on a line of its own.
    longest = 900 if (message.title + message.text).isascii() else 78
    mail = EmailMessage(SMTP.clone(cte_type="7bit", max_line_length=longest))
    sender = settings.email_from or settings.email_to[0]
    mail["Subject"] = message.title
    mail["From"] = sender
    mail["To"] = ", ".join(settings.email_to)
    mail["Date"] = formatdate()
    mail["Message-ID"] = make_msgid(domain=sender.rpartition("@")[2])
    mail["Auto-Submitted"] = "auto-generated"  # so that no holiday notice answers (RFC 3834)
    mail.set_content(message.text + "\n")
    return mail


def _password(file: str) -> str:
    """Errors: OSError."""
    try:
        password = decode_text(Path(file).read_bytes()).strip("\r\n")
    except NotUtf8 as error:
        raise OSError(f"{file}: {error}") from error
    # `smtplib` cannot send such a password, and its error would show a letter of it.
    if not password.isascii():
        raise OSError(f"{file}: the password has letters beyond ASCII")
    return password


def _reason(error: Exception) -> str:
    """One line about what went wrong."""
    if isinstance(error, smtplib.SMTPResponseException):
        return _reply(error.smtp_code, error.smtp_error)
    if isinstance(error, FileNotFoundError | PermissionError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return getattr(error, "strerror", "") or str(error) or type(error).__name__


def _reply(code: int, raw: bytes | str) -> str:
    text = raw.decode(errors="replace") if isinstance(raw, bytes) else raw
    return f"status {code}: {' '.join(text.split())[:REASON_CHARACTERS_MAX]}"
