"""One alert that a receiver refuses, for its size or its content, blocks no other."""

from __future__ import annotations

import contextlib
import sys
from types import SimpleNamespace

import pytest

from muster.base.config.schema import AlertsSection
from muster.base.world import ThreadOffload, TrioClock
from muster.health.alerts.channels import channels_of, deliver
from muster_protocol.health.problems import Notice, Problem, compose, ended
from muster_protocol.types import Severity
from testkit.http_stub import HttpStub
from testkit.smtp_stub import SmtpStub

HOST = Notice("began", Problem("member", "web2", Severity.ERROR, "web2 has failed", "", 5.0), 60.0)
FILTER = """import sys
text = sys.stdin.read()
if len(text) > int(sys.argv[1]) or sys.argv[2] in text: sys.exit(1)
open(sys.argv[3], "a").write(text)"""


def failed(name):
    problem = Problem(f"program:{name}", "", Severity.ERROR, f"{name} has crashed", "look", 5.0)
    end = ended("web1", "exit code 1", ["Traceback " + "<x>" * 50] * 10, "")
    return Notice("began", problem, 60.0, end)


class Picky(HttpStub):
    status = 400

    def answer(self, exchange):
        self.asked += 1
        is_taken = self.takes(text := exchange.body.decode())
        self.got += [text] * is_taken
        exchange.reply(200 if is_taken else self.status, b"no")


@contextlib.contextmanager
def receiver(kind, directory, size_max, word):
    """The settings for a receiver, and a function that lists what it has taken."""

    def takes(text):
        return len(text) <= size_max and word not in text

    if kind == "command":
        (file := directory / "got").touch()
        command = sys.executable, "-Sc", FILTER, str(size_max), word, str(file)
        yield {"command": command}, lambda: file.read_text().splitlines()
    elif kind == "email":
        with SmtpStub() as server:
            server.takes = takes
            settings = {"smtp": server.place, "email_to": ("ops@example.org",)}
            yield settings, lambda: [mail.get_content() for mail in server.mails]
    else:
        with Picky() as server:
            server.takes, server.got, server.asked = takes, [], 0
            yield {"webhook": server.url, "webhook_form": kind}, lambda: server.got


async def send(settings, news):
    world = SimpleNamespace(clock=TrioClock(), offload=ThreadOffload())
    ((name, channel),) = channels_of(AlertsSection(**settings), world).items()
    return await deliver(name, channel, compose("lan", news), clock=world.clock)


@pytest.mark.parametrize("kind", ["json", "slack", "text", "email", "command"])
@pytest.mark.parametrize(
    ("jobs", "size_max", "word", "expected"),
    [
        (2, 2_000, "spam", ("web2 has failed", "job1 has crashed")),
        (2, 10**6, "Traceback", ("web2 has failed", "job1 has crashed")),
        (2, 10**6, "crashed", ("does not answer (web2)", "program:job1")),
        (2, 10**6, "job1", ("3 of its problems",)),
        (900, 3_000, "Traceback", ("web2", "more: muster alerts")),
    ],
)
async def test_a_refused_alert_arrives_in_a_plainer_form(
    tmp_path, kind, jobs, size_max, word, expected
):
    with receiver(kind, tmp_path, size_max, word) as (settings, taken):
        sent = await send(settings, [*(failed(f"job{index}") for index in range(jobs)), HOST])
        (text,) = taken()
    assert sent.why == ""
    assert all(part in text for part in (*expected, "the full alert was refused")), text


@pytest.mark.parametrize(("status", "requests"), [(400, 4), (401, 1), (429, 1), (503, 1)])
async def test_a_receiver_that_takes_nothing_is_reported(status, requests):
    with Picky() as server:
        server.takes, server.got, server.asked, server.status = lambda _: False, [], 0, status
        sent = await send({"webhook": server.url}, [HOST])
    assert (f"status {status}" in sent.why, server.asked) == (True, requests)
