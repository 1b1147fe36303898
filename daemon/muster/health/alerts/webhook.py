"""Sends alerts to an HTTP server, and pings one."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from muster.base.net.http_client import HttpClient
from muster.health.alerts.declined import Declined
from muster_protocol.base.addresses import parse_url
from muster_protocol.errors import UsageError
from muster_protocol.text import decode_text

if TYPE_CHECKING:
    from muster.base.world import Offload
    from muster_protocol.health.problems import Message

SCHEMA: Final = "muster.alarms/1"

HIDDEN: Final = "(hidden)"

DECLINING: Final = (400, 403, 406, 413, 414, 418, 422, 431, 451, 500)
"""The statuses with which chat services and firewalls refuse a text."""


class HttpAddress:
    """One URL, or a file that has it, because it may be a secret. Errors name only its server."""

    def __init__(
        self, url: str, *, offload: Offload, token_file: str = "", ca_file: str = ""
    ) -> None:
        self._url = url
        self._offload = offload
        self._token_file = token_file
        self._ca_file = ca_file
        self._server = ""
        self._client: HttpClient | None = None

    async def request(self, method: str = "GET", body: bytes = b"", *, kind: str = "") -> bytes:
        """Send a request, and return the body of the reply. Errors: OSError."""
        url = self._url
        try:
            if url.startswith("/"):
                data = await self._offload.run(Path(url).read_bytes, kind="read")
                url = decode_text(data).strip()
            server, target = parse_url(url)
        except UsageError as error:
            raise OSError(f"{self._url}: {error}") from error
        if self._client is None or server != self._server:
            self._server = server
            self._client = HttpClient(
                server, offload=self._offload, token_file=self._token_file, ca_file=self._ca_file
            )
        status = 0
        try:
            async with self._client.request(method, target, body, kind=kind) as response:
                status = response.status
                return await response.read()
        except OSError as error:
            kind_of_error = Declined if status in DECLINING else OSError
            reason = _without_target(str(error), target) if status else str(error)
            raise kind_of_error(reason) from error


def _without_target(reason: str, target: str) -> str:
    """Many error pages quote the path and the query, and every viewer sees the reason. The quote
    may be escaped or cut off, so each long word of it is hidden, too."""
    for part in target.split("?"):
        if len(part) > 1:
            reason = reason.replace(part, HIDDEN)
    return re.sub(r"[\w-]{8,}", lambda word: HIDDEN if word[0] in target else word[0], reason)


class Webhook:
    """Sends a message by POST."""

    timeout_s = 30.0

    def __init__(self, address: HttpAddress, form: str) -> None:
        self._address = address
        self._media_type, self._encode = FORMS[form]

    async def send(self, message: Message) -> None:
        """Errors: OSError."""
        await self._address.request("POST", self._encode(message), kind=self._media_type)


def as_map(message: Message) -> dict[str, object]:
    """A message as JSON fields."""
    alarms = [{"news": news.kind, **msgspec.to_builtins(news.problem)} for news in message.news]
    return {"title": message.title, "text": message.text, "alarms": alarms}


def _json(message: Message) -> bytes:
    return msgspec.json.encode({"schema": SCHEMA, **as_map(message)})


def _slack(message: Message) -> bytes:
    """Slack, Mattermost and Matrix' hookshot read `text`. In Slack, `<!channel>` would call
    everybody."""
    text = message.note.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return msgspec.json.encode({"text": text})


def _text(message: Message) -> bytes:
    return message.note.encode()


FORMS: Final[Mapping[str, tuple[str, Callable[[Message], bytes]]]] = {
    "json": ("application/json", _json),
    "slack": ("application/json", _slack),
    "text": ("text/plain; charset=utf-8", _text),
}
"""For each `alerts.webhook_form`, the media type and the body."""
