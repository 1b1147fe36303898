"""The channels of alerts, against servers on loopback: good, slow, refusing and broken ones."""

from __future__ import annotations

import json
import smtplib
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio
from msgspec.structs import replace

from muster.base.config.schema import AlertsSection
from muster.base.world import ThreadOffload, TrioClock
from muster.health.alerts.channels import channels_of, deliver
from muster.health.alerts.email import _mail, ehlo_name
from muster_protocol.health.alert_policy import Sent
from muster_protocol.health.problems import Notice, Problem, compose
from muster_protocol.types import Severity
from testkit.authority import Authority
from testkit.http_stub import Exchange, HttpStub
from testkit.smtp_stub import SmtpStub

TEXT = "the disk /srv/<ä> of web2 is full in 6 to 9 hours"
PROBLEM = Problem("disk:/srv", "web2", Severity.WARNING, TEXT, "delete files", 5.0)
MESSAGE = compose("lan", [Notice("began", PROBLEM, 60.0)])


class Inbox(HttpStub):
    """Keeps what it gets, with its path and its media type."""

    def __init__(self, authority: Authority | None = None) -> None:
        super().__init__(authority)
        self.got: list[tuple[str, str, str, str]] = []

    def answer(self, exchange: Exchange) -> None:
        if exchange.route == "/slow":
            with self.changed:
                self.changed.wait_for(lambda: self.is_closing)
        elif exchange.route == "/closes":
            exchange.begin(200, {"content-length": 100})
            exchange.wfile.write(b"half")
        elif exchange.route.startswith("/gone/"):
            quoted = exchange.path.replace("/", "&#x2F;") if "?" in exchange.path else exchange.path
            exchange.reply(404, f"Cannot POST {quoted}".encode())
        elif exchange.route == "/refuses":
            exchange.reply(403, b"who are you?")
        else:
            kind = exchange.headers["content-type"]
            self.got.append((exchange.path, kind, exchange.token, exchange.body.decode()))
            exchange.reply(200, b"ok")


async def send(within_s: float | None = 10.0, **settings: Any) -> Sent:
    """Send the message by the only channel of these settings."""
    world = SimpleNamespace(clock=TrioClock(), offload=ThreadOffload())
    ((name, channel),) = channels_of(AlertsSection(**settings), world).items()
    return await deliver(name, channel, MESSAGE, clock=world.clock, timeout_s=within_s)


# --- webhooks -----------------------------------------------------------------------------------


async def test_a_webhook_gets_the_form_that_it_takes(tmp_path: Path) -> None:
    token = tmp_path / "token"
    token.write_text("tk_1\n")
    with Inbox() as inbox:
        url = f"{inbox.url}/ops/?a=b"
        file = tmp_path / "webhook"
        file.write_text(f"{url}\n")
        for form, place in (("json", url), ("slack", str(file)), ("text", url)):
            sent = await send(webhook=place, webhook_form=form, webhook_token_file=str(token))
            assert sent == Sent("webhook")
    (path, kind, bearer, full), (*_, slack), (_, plain, _, text) = inbox.got
    assert (path, kind, bearer) == ("/ops/?a=b", "application/json", "tk_1")
    body = json.loads(full)
    assert body["title"] == f"lan: {TEXT}"
    assert body["alarms"] == [
        {
            "news": "began",
            "key": "disk:/srv",
            "node": "web2",
            "severity": "warning",
            "text": TEXT,
            "next": "delete files",
            "since": 5.0,
        }
    ]
    assert (plain, text) == ("text/plain; charset=utf-8", f"lan: {TEXT}\n  delete files")
    escaped = text.replace("<", "&lt;").replace(">", "&gt;")
    assert json.loads(slack) == {"text": escaped}


@pytest.mark.parametrize(
    ("route", "why", "hint"),
    [
        ("/slow", "it took longer than", "check alerts.webhook,"),
        ("/closes", "", "check alerts.webhook,"),
        ("/refuses", "status 403: who are you?", "check alerts.webhook_token_file"),
    ],
)
async def test_a_webhook_that_fails_says_why_and_not_its_url(
    route: str, why: str, hint: str
) -> None:
    with Inbox() as inbox:
        sent = await send(0.3 if route == "/slow" else 10.0, webhook=inbox.url + route)
    assert why in sent.why
    assert sent.why
    assert route not in sent.why
    assert sent.hint.startswith(hint)


@pytest.mark.parametrize(
    "target", ["/gone/Xq7", "/gone/Xq7abcdefgh?key=Xq7", "/gone/" + 200 * "Xq7"]
)
async def test_an_error_page_that_quotes_the_url_does_not_reveal_it(target: str) -> None:
    """The reason reaches the status page, and everybody who may view."""
    with Inbox() as inbox:
        sent = await send(webhook=inbox.url + target)
    assert "status 404: Cannot POST" in sent.why
    assert "Xq7" not in sent.why


async def test_a_file_without_a_url_is_named_but_not_shown(tmp_path: Path) -> None:
    file = tmp_path / "webhook"
    for text in ("secret", "ftp://secret", "http://a..b/secret", "http://[secret"):
        file.write_text(text)
        why = (await send(webhook=str(file))).why
        assert why.startswith(f"{file}: ")
        assert "secret" not in why


async def test_a_server_with_a_wrong_certificate_gets_nothing(tmp_path: Path) -> None:
    right = Authority(tmp_path, "right")
    wrong = Authority(tmp_path, "wrong")
    with Inbox(right) as inbox, SmtpStub("starttls", right) as post:
        mail = {"smtp": post.place, "smtp_security": "starttls", "email_to": ("a@example.org",)}
        for settings in ({"webhook": inbox.url}, mail):
            sent = await send(ca_file=str(wrong.file), **settings)
            assert "certificate verify failed" in sent.why
            assert "alerts.ca_file" in sent.hint
            assert not (await send(ca_file=str(right.file), **settings)).why
    assert (len(inbox.got), len(post.mails)) == (1, 1)


# --- e-mail -------------------------------------------------------------------------------------


@pytest.mark.parametrize("security", ["none", "starttls", "tls"])
async def test_an_email_arrives(security: str, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    password = tmp_path / "password"
    password.write_text("secret\n")
    with SmtpStub(security, authority) as post:
        sent = await send(
            smtp=post.place,
            smtp_security=security,
            smtp_user="muster",
            smtp_password_file=str(password),
            email_to=("ops@example.org", "nobody@example.org"),
            ca_file=str(authority.file),
        )
    assert sent.why == ""
    assert sent.refused.endswith(" refuses nobody@example.org: status 550: 5.1.1 no such user")
    assert set(post.greetings) == {"[127.0.0.1]"}
    (mail,) = post.mails
    assert (mail["subject"], mail["from"]) == (f"lan: {TEXT}", "ops@example.org")
    assert mail.get_content().splitlines() == [TEXT, "  delete files"]


async def test_a_server_may_take_a_message_for_some_receivers_later() -> None:
    with SmtpStub() as post:
        sent = await send(smtp=post.place, email_to=("ops@example.org", "later@example.org"))
    assert (sent.why, sent.later) == ("", ("later@example.org",))
    assert sent.refused.endswith("status 450: 4.2.0 greylisted")


def test_a_long_subject_stands_on_one_line() -> None:
    """Python would begin it on the next line, and readers show a blank first."""
    problem = replace(PROBLEM, text=f"web1.{'x' * 80} has failed: nothing answers there")
    message = compose("lan", [Notice("began", problem, 60.0)])
    settings = AlertsSection(email_to=("a@example.org",))
    assert f"Subject: {message.title}\r\n".encode() in _mail(settings, message).as_bytes()


async def test_a_refused_email_says_why(tmp_path: Path) -> None:
    password = tmp_path / "password"
    password.write_text("wrong")
    with SmtpStub() as post:
        to_nobody = await send(smtp=post.place, email_to=("nobody@example.org",))
        to_later = await send(smtp=post.place, email_to=("later@example.org",))
        login = {"smtp_user": "muster", "smtp_password_file": str(password)}
        not_in = await send(smtp=post.place, email_to=("a@example.org",), **login)
        password.unlink()
        no_file = await send(smtp=post.place, email_to=("a@example.org",), **login)
    no_such = f"{post.place} refuses nobody@example.org: status 550: 5.1.1 no such user"
    assert (to_nobody.why, to_nobody.refused) == (no_such, no_such)
    assert to_nobody.hint == "correct or remove them in alerts.email_to"
    assert to_later.why.endswith("status 450: 4.2.0 greylisted")
    assert to_later.refused == "", "the server may take it soon"
    assert not_in.why == f"{post.place}: status 535: 5.7.8 wrong password"
    assert "alerts.smtp_password_file" in not_in.hint
    assert no_file.why == f"{post.place}: {password}: No such file or directory"


async def test_a_mail_server_may_take_long_to_store_a_message(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Whoever gives up earlier sends it again, and operators get it twice."""
    timeouts_s = {}
    getreply = smtplib.SMTP.getreply

    def noting(client: smtplib.SMTP) -> tuple[int, bytes]:
        reply = getreply(client)
        timeouts_s[reply] = client.sock.gettimeout()
        return reply

    monkeypatch.setattr(smtplib.SMTP, "getreply", noting)
    with SmtpStub() as post:
        assert await send(None, smtp=post.place, email_to=("a@example.org",)) == Sent("email")
    assert timeouts_s[250, b"taken"] >= 600.0


def test_a_host_greets_with_its_full_name_or_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    greetings = []
    for name in ("web1.example.org", "web1", "localhost.localdomain"):
        monkeypatch.setattr("socket.getfqdn", lambda name=name: name)
        greetings += [ehlo_name("192.0.2.7"), ehlo_name("2001:db8::7")]
    assert greetings == ["web1.example.org"] * 2 + ["[192.0.2.7]", "[IPv6:2001:db8::7]"] * 2


async def test_a_mail_server_that_is_broken_keeps_no_thread() -> None:
    """`deliver` returns when the thread has ended."""
    to = {"email_to": ("a@example.org",)}
    with SmtpStub(hangs_up=True) as post:
        assert (await send(smtp=post.place, **to)).why
    with SmtpStub(drips=True) as post, trio.fail_after(60):
        assert "took longer" in (await send(0.2, smtp=post.place, **to)).why
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    assert "Connection refused" in (await send(smtp=f"127.0.0.1:{port}", **to)).why


# --- a command ----------------------------------------------------------------------------------


async def test_the_command_gets_alerts_about_problems_too(tmp_path: Path) -> None:
    file = tmp_path / "told"
    script = f'cat > {file}; echo "$MUSTER_ALERT $MUSTER_NODE $MUSTER_TEXT" >> {file}'
    assert await send(command=("sh", "-c", script)) == Sent("command")
    event, line, _ = file.read_text().splitlines()
    assert json.loads(event)["alarms"][0]["key"] == "disk:/srv"
    assert line == f"alarm web2 {TEXT}"
    assert (await send(command=("sh", "-c", "exit 3"))).why == "it ended with exit code 3"
