"""Three hosts follow examples/web-stack/README.md, and must print what it shows.

Meanwhile, a client outside the hosts places orders over TLS, and keeps a ledger of the replies. It
trusts only the root certificate that the page exports. After each section, the database is compared
with the ledger. `laptop` is this process. The host that loses its power is the one with the stack.
"""

from __future__ import annotations

import http.client
import itertools
import re
import shlex
import socket
import ssl
import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from systemd.background import Background
from systemd.cluster import each
from systemd.containers import COMMAND_S, ENVIRONMENT, Container, Failed
from systemd.journey import READY_S, expect, is_healthy
from systemd.page_images import IMAGES
from systemd.report import Report
from systemd.stack import DIAGNOSTICS, FAILOVER_S
from systemd.stack_hosts import boot, set_up_hosts
from systemd.worker import ADDRESS
from testkit.page_files import BLOCK, write_block
from testkit.transcripts import Step, matches, steps_of

PAGE: Final = Path(__file__).parents[2] / "examples/web-stack/README.md"
HOST_NAMES: Final = ("web1", "web2", "web3")
NAME: Final = "shop.example.org"
SHOWN_ADDRESS: Final = "192.0.2.100"
LOSS_S: Final = 35.0
"""The time between two snapshots, and the time that one takes."""

VARYING: Final = re.compile(
    r"\bweb\d\b|[\d.]+ (?:s|ms|min|[KM]iB)\b|\d{4}-\d\d-\d\d(?:T\d+Z| [\d:]+)?|\b\d\d:[\d:]+"
)
"""Hosts, durations, sizes and times: they differ from run to run."""

PROGRESS: Final = re.compile(r"^muster: shop: .*\n|(?:\n\x1b\[2K.*)*\n\x1b\[2K", re.MULTILINE)
"""Lines that depend on how long a step takes, and the line that a terminal overwrites."""

UNPINNED: Final = re.compile(r"^\S+ is not pinned to a digest: .*\n", re.MULTILINE)
"""Unlike a reader's hosts, these have no registry."""

QUESTION: Final = "[y/N] "


class Reply(NamedTuple):
    """One order that the application has acknowledged."""

    at: float
    token: int
    node: str
    version: str
    schema: str
    certificate: bytes


class Client(Background):
    """Places orders until it is closed. `root`: the only certificate that it trusts."""

    def __init__(self, root: Path) -> None:
        self.ledger: list[Reply] = []
        self._tls = ssl.create_default_context(cafile=root)
        super().__init__()

    def ask(self, method: str, path: str) -> tuple[list[str], bytes]:
        """The words of the reply, and the server's certificate. Both are empty after a failure."""
        connection = http.client.HTTPConnection(NAME)
        try:
            plain = socket.create_connection((ADDRESS, 443), timeout=0.5)
            plain.settimeout(3.0)  # longer than a freeze
            connection.sock = self._tls.wrap_socket(plain, server_hostname=NAME)
            certificate = connection.sock.getpeercert(binary_form=True)
            connection.request(method, path)
            response = connection.getresponse()
            if response.status == http.client.OK:
                return response.read().decode().split(), certificate
        except (OSError, http.client.HTTPException):
            pass  # an outage, which the ledger shows as a gap
        finally:
            connection.close()
        return [], b""

    def _run(self) -> None:
        for token in itertools.count():
            words, certificate = self.ask("POST", f"/orders/{token}")
            if words:
                self.ledger.append(Reply(time.monotonic(), token, *words, certificate))
            if self._is_closed.wait(0.1):
                return


class Reader:
    """Follows the page, section by section. `directory` is `shop` on the first host, and also the
    directory of the laptop."""

    def __init__(self, hosts: Sequence[Container], directory: Path) -> None:
        self.hosts = hosts
        self.client: Client | None = None
        self.differences: list[str] = []
        self._directory = directory
        self._dead: Container | None = None
        self._lost: set[Reply] = set()
        self._safe_until: float | None = None
        """The present section may lose the orders after this time. If None, it may lose none."""
        self._doomed: list[Reply] = []
        """The orders that it has to lose, since they are newer than its backup."""
        (directory / ".curlrc").write_text(f"resolve = {NAME}:443:{ADDRESS}\nmax-time = 10\n")

    def follow(self, section: str) -> str:
        """Do all that a section says, and judge the result. Errors: Failed."""
        began = len(self.client.ledger) - 1 if self.client else 0
        self._safe_until = None
        for block in BLOCK.finditer(section):
            write_block(self._directory, block[1], block[2])
            for step in steps_of(block[0]):
                self._do(step)
        if self._dead is not None:
            boot(self._dead)
            is_healthy(self._dead, voters=len(self.hosts))
            self._dead = None
        return self._judge(began)

    def _do(self, step: Step) -> None:
        if step.loses:
            self._cut_power()
            return
        began = time.monotonic()
        code, output = self._run(step)
        expect(code == step.exit_code, f"{step.command} ended with {code}: {output}")
        shown = PROGRESS.sub("", "".join(f"{line}\n" for line in step.shown))
        printed = UNPINNED.sub("", PROGRESS.sub("", output))
        if not matches(VARYING.sub("…", shown).splitlines(), printed):
            self.differences.append(f"{step.host}# {step.command}\n{output}")
        if step.command.endswith("> root.crt"):
            self.client = Client(self._directory / "root.crt")
        elif step.command.startswith("muster backup /"):
            self._safe_until = began
            self._doomed = self._new_replies()[1:]

    def _run(self, step: Step) -> tuple[int, str]:
        if step.host == "laptop":
            done = subprocess.run(
                step.command, shell=True, cwd=self._directory, timeout=COMMAND_S, check=False,
                env={**ENVIRONMENT, "CURL_HOME": str(self._directory)},
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
            )  # fmt: skip
            return done.returncode, done.stdout
        alive = [host for host in self.hosts if host is not self._dead]
        host = next((host for host in alive if host.name == step.host), alive[0])
        command = step.command
        if any(QUESTION in line for line in step.shown):
            command = f"echo y | NO_COLOR=1 script -qec {shlex.quote(command)} /dev/null"
        script = f"mkdir -p /root/shop; cd /root/shop; {command}; echo :$?"
        output, _, code = host.run(script).rpartition(":")
        return int(code), output.removeprefix("y\n").replace(QUESTION, f"{QUESTION}y\n")

    def _cut_power(self) -> None:
        node = self._new_replies()[-1].node
        self._dead = next(host for host in self.hosts if host.name == node)
        self._safe_until = time.monotonic() - LOSS_S
        self._dead.cut_power()
        expect(self._new_replies()[-1].node != node, "the dead host replies")

    def _new_replies(self) -> list[Reply]:
        """Wait for some more replies. Only the first may be to an order from before this call."""
        assert self.client is not None
        ledger = self.client.ledger
        count = len(ledger)
        self.hosts[0].until(lambda: len(ledger) > count + 5, FAILOVER_S, "no replies")
        return ledger[count:]

    def _judge(self, began: int) -> str:
        """`began`: the index of the last reply before the section."""
        client = self.client
        assert client is not None
        self._new_replies()
        ledger = list(client.ledger)
        rows = set(self.hosts[0].until(lambda: client.ask("GET", "/orders")[0], READY_S, "no rows"))
        lost = [each for each in ledger if str(each.token) not in rows and each not in self._lost]
        may_lose = not lost or (self._safe_until is not None and lost[0].at > self._safe_until)
        expect(may_lose, f"{len(lost)} orders are lost: {[each.token for each in lost]}")
        self._lost.update(lost)
        expect(self._lost.issuperset(self._doomed), "it has orders that are newer than the backup")
        served = {(each.version, each.schema) for each in ledger}
        expect(served <= {("7", "1"), ("8", "1")}, f"these versions and schemas served: {served}")
        expect(len({each.certificate for each in ledger}) == 1, "the certificate has changed")
        outage_s = max(b.at - a.at for a, b in itertools.pairwise(ledger[began:]))
        loss_s = lost[-1].at - lost[0].at if lost else 0.0
        losses = f"lost {len(lost)} of {len(ledger)} orders, those of {loss_s:.1f} s"
        return f"outage {outage_s:.1f} s; {losses}; it runs on {ledger[-1].node}"


def page(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    text = PAGE.read_text(encoding="utf-8").replace(SHOWN_ADDRESS, ADDRESS)
    _, preparation, *sections = text.split("\n## ")
    directory = Path(tempfile.mkdtemp(dir=package.parent))
    hosts[0].share(directory, "/root/shop")
    ((_, settings),) = BLOCK.findall(preparation)
    set_up_hosts(report, hosts, package, IMAGES, allowed=settings.partition("\n")[2])
    reader = Reader(hosts, directory)
    try:
        for section in filter(BLOCK.search, sections):
            report.step(section.partition("\n")[0], lambda section=section: reader.follow(section))
    except Failed as error:
        running = [host for host in hosts if host.proc("comm")]
        raise Failed(f"{error}\n{running[0].run(DIAGNOSTICS, code=None)}") from error
    finally:
        if reader.client is not None:
            reader.client.close()
    differences = "\n".join(reader.differences)
    report.step("the output is that of the page", lambda: expect(not differences, differences))
    report.step("power off all", lambda: each(hosts, lambda host: host.power_off()))
