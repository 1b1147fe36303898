"""Answers the few requests of etcd's API v2 that Patroni sends, on a port of loopback.

This is private. Patroni has no stable interface for further stores, so its settings call this
etcd. Every local user reaches the port, so it needs a password.
"""

from __future__ import annotations

import base64
import contextlib
import enum
import json
import secrets
import select
import socketserver
import threading
from collections.abc import Callable, Mapping
from http.server import BaseHTTPRequestHandler
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

from muster.postgres.server.keys import Keys, Unmet
from muster_protocol.control.postgres import PatroniValue
from muster_protocol.errors import MusterError
from muster_protocol.programs.postgres.succession import why_not_write
from muster_protocol.programs.postgres.supervision import messages as m

NAMESPACE: Final = "muster"
POLL_INTERVAL_S: Final = 0.5
LOGIN_TIMEOUT_S: Final = 10.0


class Code(enum.Enum):
    """An HTTP status, with etcd's error code."""

    MISSING = 404, 100
    DIFFERS = 412, 101
    EXISTS = 412, 105
    DENIED = 401, 110
    TRY_AGAIN = 500, 300
    """After most other errors, Patroni steps down without trying its failsafe mode."""


class _Refusal(Unmet):
    def __init__(self, code: Code, reason: str = "") -> None:
        super().__init__(reason or code.name.lower())
        self.code = code


class Adapter(socketserver.ThreadingTCPServer):
    """Serves the users `patroni` and `patronictl`."""

    daemon_threads = True

    def __init__(self, keys: Keys, name: str, post: Callable[[m.SupervisorEvent], None]) -> None:
        """`post` learns of each request of Patroni before Patroni gets the reply."""
        super().__init__(("127.0.0.1", 0), _Handler)
        self.keys = keys
        self.post = post
        self.root = f"/{NAMESPACE}/{name}"
        self.password = secrets.token_hex(16)
        self.address = f"127.0.0.1:{self.server_address[1]}"
        self._is_closed = threading.Event()

    def start(self) -> None:
        """Serve, and let keys expire, until `close`."""
        threading.Thread(target=self.serve_forever, daemon=True).start()
        threading.Thread(target=self.keys.expire, args=[self._is_closed], daemon=True).start()

    def close(self) -> None:
        self._is_closed.set()
        self.shutdown()
        self.server_close()

    def user_of(self, header: str) -> str:
        for user in ("patroni", "patronictl"):
            login = b"Basic " + base64.b64encode(f"{user}:{self.password}".encode())
            if secrets.compare_digest(header.encode(), login):
                return user
        return ""

    def tree(self) -> tuple[dict[str, Any], int]:
        listing = self.keys.read()
        nodes = [self._node(key, *entry) for key, entry in listing.keys.items()]
        return {"key": self.root, "dir": True, "nodes": nodes}, listing.revision

    def write(
        self, key: str, value: PatroniValue | None, asked: Mapping[str, str]
    ) -> tuple[dict[str, Any], int]:
        keys = self.keys
        _, before = keys.newest.keys.get(key, (0, None))
        index = int(asked.get("prevIndex", 0))
        previous = asked.get("prevValue")
        exists = asked.get("prevExist")

        def require(revision: int, present: PatroniValue | None) -> None:
            if present is None:
                if value is None or index or previous is not None or exists == "true":
                    raise _Refusal(Code.MISSING)
            elif exists == "false":
                raise _Refusal(Code.EXISTS)
            elif index not in (0, revision) or previous not in (None, present.value):
                raise _Refusal(Code.DIFFERS)
            # The daemon would refuse it too, but Patroni takes its errors for an outage.
            if value is not None and (reason := why_not_write(keys.listing, key, keys.node)):
                raise _Refusal(Code.DIFFERS, reason)

        revision = keys.update(key, value, require)
        if key == "leader" and exists == "false":
            self.post(m.KeyChanged(new_slots=keys.listing.slots(keys.node, only_reachable=True)))
        elif value != before and key in ("leader", "sync", "history"):
            self.post(m.KeyChanged())
        return self._node(key, revision, value or PatroniValue("")), revision

    def _node(self, key: str, revision: int, entry: PatroniValue) -> dict[str, Any]:
        path = f"{self.root}/{key}"
        return {"key": path, "modifiedIndex": revision, "value": entry.value, "ttl": entry.ttl}


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = LOGIN_TIMEOUT_S
    server: Adapter
    _watched: tuple[str, int] | None

    def do_GET(self) -> None:
        status = 200
        index = 0
        try:
            text, index = self._reply()
        except (_Refusal, MusterError) as error:
            status, code = (error.code if isinstance(error, _Refusal) else Code.TRY_AGAIN).value
            text = json.dumps({"errorCode": code, "message": f"muster: {error}"})
        self.send_response(status)
        self.send_header("X-Etcd-Index", str(index))
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        # A watch delays only its body. Patroni takes late headers for a failure.
        keys = self.server.keys
        while self._watched and not keys.wait_for_change(*self._watched, POLL_INTERVAL_S):
            if select.select([self.connection], [], [], 0)[0]:
                raise ConnectionAbortedError
        self.wfile.write(text.encode())

    do_PUT = do_DELETE = do_GET  # noqa: N815 (the names that `http.server` calls)

    def _reply(self) -> tuple[str, int]:
        adapter = self.server
        self._watched = None
        if not (user := adapter.user_of(self.headers.get("Authorization", ""))):
            self.close_connection = True
            raise _Refusal(Code.DENIED)
        self.connection.settimeout(None)
        if user == "patroni":
            adapter.post(m.PatroniAsked(adapter.keys.listing.timing))
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0))).decode()
        if url.path == "/v2/machines":
            return f"http://{adapter.address}", 0
        before, _, key = f"{unquote(url.path)}/".partition(f"/v2/keys{adapter.root}/")
        if before:
            raise _Refusal(Code.DENIED, "this is the key of another database")
        asked = dict(parse_qsl(f"{url.query}&{body}", keep_blank_values=True))
        node, index = self._of_key(key.strip("/"), asked)
        if user == "patroni":
            adapter.post(m.PatroniAnswered())
        return json.dumps({"action": self.command.lower(), "node": node}), index

    def _of_key(self, key: str, asked: Mapping[str, str]) -> tuple[dict[str, Any], int]:
        adapter = self.server
        if self.command == "PUT":
            value = PatroniValue(asked.get("value", ""), int(asked.get("ttl", 0)) or None)
            return adapter.write(key, value, asked)
        if self.command == "DELETE":
            if not key:
                raise _Refusal(Code.DENIED, "without its keys, a database could lose commits")
            return adapter.write(key, None, asked)
        if asked.get("wait") != "true":
            return adapter.tree()
        self._watched = key, int(asked["waitIndex"])
        return {"key": f"{adapter.root}/{key}"}, 0  # Patroni wakes up, and reads all keys

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # Patroni ends a watch by hanging up
            super().handle()

    def log_message(self, *_arguments: object, **_options: object) -> None:
        """Patroni logs the requests that fail."""
