"""A mail server that keeps what it gets. It speaks as much SMTP as `smtplib` needs."""

from __future__ import annotations

import base64
import socketserver
import threading
import time
from collections.abc import Callable
from email import message_from_bytes, policy
from email.message import EmailMessage

from testkit.authority import Authority


class _Session(socketserver.StreamRequestHandler):
    server: SmtpStub

    def handle(self) -> None:
        server = self.server
        if server.drips:
            while not server.is_closing:  # a reply that never ends
                self.wfile.write(b"2")
                time.sleep(0.01)
            return
        if server.security == "tls":
            self._begin_tls()
        self._say("220 here")
        while line := self.rfile.readline().decode().strip():
            word = line.split()[0].upper()
            if word == "DATA":
                self._say("354 go on")
                if server.hangs_up:
                    return
                is_taken = server.takes((mail := self._mail()).as_string())
                server.mails += [mail] * is_taken
                self._say("250 taken" if is_taken else "554 5.7.1 this looks like spam")
            elif word == "STARTTLS":
                self._say("220 go on")
                self._begin_tls()
            elif word == "EHLO":
                server.greetings.append(line.split()[1])
                extras = ["STARTTLS"] * (server.security == "starttls") + ["AUTH PLAIN"]
                self._say("250-here", *(f"250-{extra}" for extra in extras), "250 SIZE")
            elif word == "AUTH":
                _, user, password = base64.b64decode(line.split()[2]).decode().split("\0")
                is_right = (user, password) == ("muster", "secret")
                self._say("235 welcome" if is_right else "535 5.7.8 wrong password")
            elif word == "RCPT" and "nobody@" in line:
                self._say("550 5.1.1 no such user")
            elif word == "RCPT" and "later@" in line:
                self._say("450 4.2.0 greylisted")
            else:  # also to QUIT, which deserves a 221
                self._say("250 yes")

    def finish(self) -> None:
        super().finish()
        self.request.close()  # the server closes only the socket below TLS

    def _mail(self) -> EmailMessage:
        lines = []
        while (line := self.rfile.readline()) not in (b".\r\n", b""):
            lines.append(line)
        assert b"".join(lines).isascii(), "this server does not offer 8BITMIME"
        return message_from_bytes(b"".join(lines), policy=policy.default)

    def _say(self, *lines: str) -> None:
        self.wfile.write("".join(f"{line}\r\n" for line in lines).encode())

    def _begin_tls(self) -> None:
        assert self.server.authority is not None
        self.request = self.server.authority.server.wrap_socket(self.request, server_side=True)
        self.setup()


class SmtpStub(socketserver.ThreadingTCPServer):
    """Serves while its `with` block runs. `drips`: sends a byte now and then, for ever. `hangs_up`:
    closes the connection in the middle of a mail."""

    daemon_threads = True

    def __init__(
        self,
        security: str = "none",
        authority: Authority | None = None,
        *,
        drips: bool = False,
        hangs_up: bool = False,
        host: str = "127.0.0.1",
    ) -> None:
        super().__init__((host, 0), _Session)
        self.place = f"{host}:{self.server_address[1]}"
        self.security = security
        self.authority = authority
        self.drips = drips
        self.hangs_up = hangs_up
        self.takes: Callable[[str], bool] = lambda _text: True
        self.greetings: list[str] = []
        self.mails: list[EmailMessage] = []
        self.is_closing = False

    def __enter__(self) -> SmtpStub:
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *error: object) -> None:
        self.is_closing = True
        self.shutdown()
        self.server_close()

    def handle_error(self, request: object, client_address: object) -> None:
        """A client that leaves in the middle is no fault of the server."""
