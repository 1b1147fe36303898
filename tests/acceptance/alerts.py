"""Inject faults into real clusters, and check that all views and the mail report each alike.

Run as root by `make acceptance NAME=alerts`. Each *site* is a cluster on network namespaces with a
mail server, and has some faults at the same time that do not touch each other. For each fault, the
script prints what `muster alerts`, `status`, `doctor`, the status page and the mail say. It finds
by itself:

- a view that lacks the fault, or has another text or severity than `muster alerts`,
- more than one message for one cause, or none,
- what is still reported after the end of the fault.

The exit code is 1 if it finds any of these, except for the known limits in
docs/reference/alert-details.md, which `Fault` marks and the output names. The daemons run with
`fast_clock`.
"""

from __future__ import annotations

import argparse
import contextlib
import html
import http.client
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final, NamedTuple

from acceptance.catalog import require
from acceptance.fast_clock import fast_clock
from muster.node.commands.local_cluster import HTTP_PORT, LocalNode, ask
from nemesis.hosts import Hosts, Shape, hosts
from testkit.hosts import LanHost
from testkit.smtp_stub import SmtpStub

MUSTER: Final = str(Path(sys.executable).with_name("muster"))
START_S: Final = 120.0
ALERT_TIMEOUT_S: Final = 260.0
"""How long operators may wait for a message. Messages go out after a minute, and a program that no
host can run is reported after two."""

OVER_S: Final = 200.0
POLL_INTERVAL_S: Final = 3.0
SITES_AT_ONCE: Final = 6
READINGS_MAX: Final = 5
BROKEN_LINK: Final = "do not reach each other directly"
SWITCH: Final = "10.77.0.254"
SHARED: Final = "free processor|CPU time|for memory|the memory of|free memory"
"""Problems that do not count: all hosts share this machine, and it is busy."""

SETTINGS: Final = """
[alerts]
email_to = ["ops@example.org"]
smtp = "{smtp}"
smtp_security = "none"
[health]
certificates = ["{directory}/*.pem"]
[health.checks.raid]
command = ["sh", "-c", "test ! -s {directory}/degraded || {{ echo a disk is missing; exit 2; }}"]
every_s = 10
"""

AGENT: Final = """
import msgspec, muster
class State(msgspec.Struct):
    count: int = 0
@muster.action(name="Spin")
def spin(state, params, context):
    while True: pass
@muster.action(name="PlanSpin")
def plan_spin(state, params, context):
    spins = [muster.Schedule(muster.Invoke("Spin", {}), delay) for delay in (1.0, 1.1, 1.2, 1.3)]
    return state, (*spins, context.reply("planned"))
@muster.action(name="PlanSend")
def plan_send(state, params, context):
    return state, (muster.Schedule(muster.Invoke("Send", {}), 1.0), context.reply("planned"))
@muster.action(name="Send")
def send(state, params, context):
    raise ValueError("no such customer")
class A(muster.Agent):
    state_schema = State
    actions = (spin, send, plan_spin, plan_send)
"""


class Site:
    """A cluster whose operators get mail. Hosts have the numbers 1, 2, ..."""

    def __init__(self, made: Hosts, mail: SmtpStub) -> None:
        self.made = made
        self.mail = mail
        self.network = made.network
        self.unanswered: set[str] = set()
        """The views that gave no answer. They would seem to show that all is over."""
        self.earlier: set[str] = set()
        """The plain texts that `muster alerts` has had so far. A mail has that of its time."""

    def node(self, number: int) -> LocalNode:
        return self.made.nodes[number - 1]

    def host(self, number: int) -> LanHost:
        return self.made.of[self.node(number)]

    def file(self, number: int, name: str) -> Path:
        return self.node(number).directory / name

    def run(self, *argv: str, on: int = 1) -> str:
        """The output of `muster` on a host."""
        command = [*self.network.prefix(on), MUSTER, *argv]
        environment = {**os.environ, "MUSTER_SOCKET": str(self.node(on).socket)}
        done = subprocess.run(command, capture_output=True, text=True, env=environment, timeout=60)
        return done.stdout or done.stderr

    def json(self, *argv: str) -> Any:
        output = self.run(*argv, "--json")
        try:
            return json.loads(output)
        except ValueError:
            print(f"muster {argv[0]} has no answer: {output}")
            self.unanswered.add(argv[0])
            return {"alarms": [], "problems": [], "findings": []}

    def is_whole(self) -> bool:
        nodes = [node for node in self.made.nodes if node.is_running]
        statuses = [ask(node, "status") for node in nodes]
        return all(one is not None and one.members_alive == len(nodes) for one in statuses)

    def leads(self, number: int) -> bool:
        status = ask(self.node(number), "status")
        return status is not None and status.leader_name == f"n{number}"

    # --- faults -------------------------------------------------------------------------------

    def kill(self, *numbers: int) -> None:
        """The hosts lose their power."""
        for number in numbers:
            self.host(number).cut_power()

    def boot(self, *numbers: int) -> None:
        for number in numbers:
            self.host(number).reconnect()
            self.made.start(self.node(number))

    def fill(self, number: int, fraction: float) -> None:
        """Fill a disk of 1200 MiB: on a small one, the last 64 MiB are more than a few percent."""
        state = self.file(number, "state")
        subprocess.run(["mount", "-o", "remount,size=1200M", state], check=True)
        self.host(number).fill_disk(leave_bytes=int((1 - fraction) * 1200 * 2**20))

    def stall(self, number: int) -> None:
        time.sleep(30)  # the others must know its disk as it was
        self.host(number).stall_disk()
        self.run("kv", "put", "colour", "blue")  # nobody notices a disk that nobody uses

    def replace_state(self, number: int, by: Path | None = None) -> None:
        """The node starts again with a copy of this state, or with none."""
        state = self.file(number, "state")
        self.node(number).stop()
        shutil.rmtree(state, ignore_errors=True)  # its mount point stays
        if by is not None:
            shutil.copytree(by, state, dirs_exist_ok=True)
        self.made.start(self.node(number))

    def leave_and_copy(self, number: int, other: int) -> None:
        self.run("leave", "--yes", on=number)
        self.replace_state(number, self.file(other, "state"))

    def set(self, number: int, old: object, new: object, *, restarts: bool = True) -> None:
        """Change the settings of a host."""
        path = self.node(number).config_path
        node = self.node(number)
        path.write_text(path.read_text().replace(str(old), str(new)))
        if restarts:
            node.stop()
            self.made.start(node)
        else:
            node.signal(signal.SIGHUP)

    def certify(self) -> None:
        command = (
            "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=web -days 3 -keyout /dev/null"
        )
        path = self.file(1, "web.pem")
        subprocess.run([*command.split(), "-out", path], check=True, capture_output=True)

    def start(self, name: str, *argv: str) -> None:
        """Start a program."""
        self.run("run", "--name", name, "--detach", *argv)

    def follow_advice(self, says: str) -> None:
        """Run the command that `muster alerts` suggests."""
        steps = [row["next"] for row in self.json("alerts")["alarms"] if says in row["text"]]
        self.run(*steps[0].partition("muster ")[2].split())

    def call(self, name: str, action: str) -> None:
        """Start an agent, and call it."""
        path = self.made.cluster.directory / f"{name}.py"
        path.write_text(f"{AGENT}\n# {name}: agents with the same code share a process\n")
        self.run("run", "--name", name, str(path))
        self.run("call", name, action, "--timeout", "3")

    def share_address(self) -> None:
        self.run("run", "--name", "shop", "--address", "10.77.0.100/24", "--", "sleep", "1d")
        self.network.add_other("10.77.0.100")

    def lose_only_host(self) -> None:
        self.run("run", "--name", "wiki", "--on", "n4", "--", "sleep", "1d")
        self.kill(4)


class Fault(NamedTuple):
    """`says`: a pattern for what operators read of it. `is_mailed`: whether a mail can report it.

    Two fields mark known limits. `broken_link_in`: the views that may also report a broken link.
    `may_lack_mail`: whether the site is in a state in which no mail is sent.
    """

    site: str
    title: str
    says: str
    begin: Callable[[Site], object]
    end: Callable[[Site], object]
    is_mailed: bool = True
    broken_link_in: tuple[str, ...] = ()
    may_lack_mail: Callable[[Site], bool] = lambda _: False


def program(name: str, title: str, *argv: str, site: str = "jobs", says: str = "") -> Fault:
    """A fault that consists of a program."""
    says = says or rf"\b{name}\b"
    return Fault(site, title, says, lambda s: s.start(name, *argv), lambda s: s.run("rm", name))


SITES: Final[dict[str, tuple[int, int, str]]] = {
    "jobs": (3, 3, "123"),
    "agents": (3, 3, "123"),
    "away": (6, 3, "123"),
    "only": (4, 3, "1234"),
    "hang": (3, 3, ""),
    "identity": (6, 3, ""),
    "hosts": (5, 3, ""),
    "packets": (6, 3, ""),
    "udp": (5, 3, ""),
    "link": (4, 3, ""),
    "settings": (3, 3, ""),
    "quorum": (3, 3, ""),
    "fit": (3, 3, "123"),
    "empty": (3, 3, ""),
    "mail": (1, 1, "1"),
}
"""The number of hosts, how many of them vote, and those with a worker. A site has at most eight
faults, because the page shows no more. Each network fault has its own site, because muster merges
the broken links of a host into one problem."""

MINUTELY: Final = ("--cron", "* * * * *")
USES_MEMORY: Final = "import time; kept = b'x' * 400 * 2**20; time.sleep(86400)"
FAULTS: Final[dict[str, Fault]] = {
    "dead": Fault("away", "a host dies", r"\bn6\b", lambda s: s.kill(6), lambda s: s.boot(6)),
    "cut": Fault("away", "a host is cut off", r"\bn5\b",
                 lambda s: s.host(5).isolate(), lambda s: s.host(5).reconnect()),
    "killed": Fault("away", "`musterd` is killed", r"\bn4\b",
                    lambda s: s.node(4).kill(), lambda s: s.boot(4)),
    "worker": Fault("away", "a worker is killed", "its worker|runs programs again",
                    lambda s: s.node(3).worker.kill(), lambda s: s.node(3).start_host()),
    "stopped": Fault("settings", "a host is stopped, and does not come back", r"\bn3\b",
                     lambda s: s.node(3).stop(), lambda s: s.boot(3)),
    "quorum": Fault("quorum", "two of three hosts die", "quorum|in reach|n2|n3",
                    lambda s: s.kill(2, 3), lambda s: s.boot(2, 3)),
    "disk-full": Fault("hosts", "a disk is full", r"disk.*\bn2\b",
                       lambda s: s.fill(2, 0.999), lambda s: s.host(2).free_disk()),
    "disk": Fault("hosts", "a disk is nearly full", r"disk.*\bn3\b",
                  lambda s: s.fill(3, 0.94), lambda s: s.host(3).free_disk()),
    "hang": Fault("hang", "a disk hangs", r"\bn3\b",
                  lambda s: s.stall(3), lambda s: s.host(3).release_disk()),
    "clock": Fault("hosts", "a clock is 0.7 s off", r"clock.*\bn5\b",
                   lambda s: s.made.clocks["n5"].set(0.7), lambda s: s.made.clocks["n5"].set(0)),
    "clock-minute": Fault("hosts", "a clock is a minute off", r"clock.*\bn4\b",
                          lambda s: s.made.clocks["n4"].set(60),
                          lambda s: s.made.clocks["n4"].set(0)),
    "packets": Fault("packets", "20 % of the packets to a host are lost", r"\bn6\b",
                     lambda s: s.network.lose_packets(6, percent=20), lambda s: s.network.hear(6),
                     broken_link_in=("alerts", "status", "doctor", "page", "mail")),
    "udp": Fault("udp", "a firewall drops the UDP packets to a host", r"\bn5\b",
                 lambda s: s.network.drop_packets(5), lambda s: s.network.hear(5),
                 broken_link_in=("mail",)),
    "link": Fault("link", "two hosts do not reach each other", r"\bn[34]\b.*\bn[34]\b",
                  lambda s: (s.network.deafen(3, 4), s.network.deafen(4, 3)),
                  lambda s: (s.network.hear(3), s.network.hear(4))),
    "copy": Fault("identity", "a second daemon has a copied state", "same id",
                  lambda s: s.leave_and_copy(4, 3), lambda s: s.replace_state(4),
                  may_lack_mail=lambda s: s.leads(3)),
    "names": Fault("identity", "two hosts have the same name", "have the name",
                   lambda s: s.set(5, 'name = "n5"', 'name = "n2"'),
                   lambda s: s.set(5, 'name = "n2"', 'name = "n5"')),
    "secret": Fault("identity", "a host has another secret", r"\bn6\b",
                    lambda s: s.set(6, s.node(6).secret_file, s.made.cluster.make_secret("other")),
                    lambda s: s.set(6, s.made.cluster.make_secret("other"), s.node(6).secret_file)),
    "reload": Fault("settings", "a reload is refused", "new settings",
                    lambda s: s.set(2, "[http]", "[htpp]", restarts=False),
                    lambda s: s.set(2, "[htpp]", "[http]", restarts=False)),
    "certificate": Fault("settings", "a certificate expires in three days", "certificate",
                         lambda s: s.certify(), lambda s: s.file(1, "web.pem").unlink()),
    "unit": Fault("settings", "a systemd unit has failed", "systemd unit",
                  lambda s: s.file(1, "failed").write_text("backup.service failed\n"),
                  lambda s: s.file(1, "failed").write_text("")),
    "check": Fault("settings", "an own check is critical", r"\braid\b",
                   lambda s: s.file(2, "degraded").write_text("yes"),
                   lambda s: s.file(2, "degraded").unlink()),
    "empty": Fault("empty", "a voter comes back with an empty disk", r"\bn3\b",
                   lambda s: (s.node(3).kill(), s.replace_state(3)),
                   lambda s: s.follow_advice("n3")),
    "mail": Fault("mail", "the mail server is broken", "mail|smtp",
                  lambda s: (setattr(s.mail, "hangs_up", True), s.start("crash", "--", "false")),
                  lambda s: (setattr(s.mail, "hangs_up", False), s.run("rm", "crash")),
                  is_mailed=False),
    "crash": program("crash", "a program crashes at each start",
                     "--", "sh", "-c", "echo no database; exit 3"),
    "nowhere": program("nowhere", "no host can run a program",
                       "--needs-mount", "/mnt/nas", "--", "sleep", "1d"),
    "nightly": program("nightly", "a planned job fails",
                       *MINUTELY, "--", "sh", "-c", "echo disk full; exit 1"),
    "hanging": program("hanging", "a job hangs", *MINUTELY, "--", "sleep", "1d"),
    "missed": program("missed", "a run is missed",
                      *MINUTELY, "--needs-mount", "/mnt/nas", "--", "true"),
    "import": program("import", "a one-off job fails",
                      "--once", "--", "sh", "-c", "echo bad row; exit 1"),
    "loop": Fault("agents", "an agent runs an endless loop", r"\bloop\b",
                  lambda s: s.call("loop", "PlanSpin"), lambda s: s.run("rm", "loop")),
    "planned": Fault("agents", "a planned action of an agent fails",
                     r"(?<!its )(?<!has )\bplanned\b",
                     lambda s: s.call("planned", "PlanSend"), lambda s: s.run("rm", "planned")),
    "address": Fault("jobs", "an address is on two hosts", r"\bshop\b|10\.77\.0\.100",
                     lambda s: s.share_address(), lambda s: s.run("rm", "shop")),
    "only": Fault("only", "a program's only host dies", r"\bwiki\b",
                  lambda s: s.lose_only_host(), lambda s: (s.boot(4), s.node(4).start_host())),
    "fit": program("shop", "a program fits on no other host", "--", sys.executable, "-c",
                   USES_MEMORY, site="fit", says=r"if n\d fails"),
}  # fmt: skip


# --- what operators read --------------------------------------------------------------------------


class Row(NamedTuple):
    """A line of a view. `severity`: "" if it has none."""

    text: str
    severity: str


LATER: Final = re.compile(r"(worse|over after [^:]+|for [^:]+ now|comes and goes): ")
OVER: Final = r"over|.*, after \d"
SEVERITIES: Final = {"FAIL": "error", "WARN": "warning"}

Views = Mapping[str, Sequence[Row]]


def views(site: Site) -> Views:
    """The problems in each view on the first host. Reading them takes seconds, so it is repeated
    if a problem has begun, ended or changed its severity meanwhile."""
    readers = {"status": status_rows, "doctor": doctor_rows, "page": page_rows, "mail": mailed_rows}
    for _ in range(READINGS_MAX):
        found = {"alerts": lasting_alerts(site)}
        is_steady = True
        for view, read in readers.items():
            found[view] = read(site)
            is_steady &= without_figures(found["alerts"]) == without_figures(lasting_alerts(site))
        if is_steady:
            break
    return {
        view: [row for row in rows if not re.search(SHARED, row.text)]
        for view, rows in found.items()
    }


def without_figures(rows: Sequence[Row]) -> list[Row]:
    return sorted(Row(plain(row.text), row.severity) for row in rows)


def lasting_alerts(site: Site) -> list[Row]:
    return [
        Row(row["text"], row["severity"])
        for row in site.json("alerts")["alarms"]
        if row["state"] == "lasts" and not re.search(SHARED, row["text"])
    ]


def mailed_rows(site: Site) -> list[Row]:
    lines = [line for mail in site.mail.mails for line in mail.get_content().splitlines()]
    return [Row(line, "") for line in lines if not line.startswith(" ")]


def status_rows(site: Site) -> list[Row]:
    return [Row(row["what"], row["severity"]) for row in site.json("status")["problems"]]


def doctor_rows(site: Site) -> list[Row]:
    rows = site.json("doctor", "--config", str(site.node(1).config_path))["findings"]
    return [Row(x["what"], SEVERITIES[x["verdict"]]) for x in rows if x["verdict"] in SEVERITIES]


def page_rows(site: Site) -> list[Row]:
    return [Row(html.unescape(text), "") for text in re.findall(r"<li><b>(.*?)</b>", page(site))]


def page(site: Site) -> str:
    with site.network.at(1):
        connection = http.client.HTTPConnection("127.0.0.1", HTTP_PORT, timeout=20)
        connection.request("GET", "/")
        return connection.getresponse().read().decode()


def plain(text: str) -> str:
    """The text without its figures, which change."""
    return re.sub(r"[\d.,]+( ms| seconds| minutes)?", "#", LATER.sub("", text).partition(" (")[0])


def rows_of(fault: Fault, views: Views) -> Views:
    return {view: [row for row in rows if re.search(fault.says, row.text)]
            for view, rows in views.items() if view != "mail" or fault.is_mailed}  # fmt: skip


def without_known_limits(fault: Fault, found: Views, *, may_lack_mail: bool = False) -> Views:
    """The views of a fault, without the deviations that the manual states for it."""
    judged = dict(found)
    for view in fault.broken_link_in:
        if others := [row for row in found[view] if BROKEN_LINK not in row.text]:
            judged[view] = others
    if may_lack_mail and not found["mail"]:
        del judged["mail"]
    return judged


def mistakes_in(found: Views, late: Views, earlier: Collection[str]) -> list[str]:
    """The mistakes in the views of a fault, and in those after its end. `earlier`: see `Site`."""
    wrong = []
    known = {plain(row.text): row.severity for row in found["alerts"]}
    for view, rows in found.items():
        # A later message may say that it is worse now, and some rows are for those who look.
        begun = [row for row in rows
                 if known.get(plain(row.text)) != "info" and not LATER.match(row.text)]  # fmt: skip
        if len(begun) != 1:
            wrong.append(f"{view} has {len(begun)} lines for it")
        for row in rows[-1:] if view == "mail" else rows:
            if view == "mail" and plain(row.text) in earlier:
                continue
            if plain(row.text) not in known:
                wrong.append(f"{view} has another text than alerts")
            elif row.severity and row.severity != known[plain(row.text)]:
                wrong.append(f"{view} calls it {row.severity}")
    if found.get("mail") and not any(re.match(OVER, row.text) for row in late["mail"]):
        wrong.append("no mail says that it is over")
    return wrong + [f"{view} still has it after its end: {rows[0].text}"
                    for view, rows in late.items() if rows and view != "mail"]  # fmt: skip


# --- sites ----------------------------------------------------------------------------------------


def systemd(node: LocalNode) -> tuple[str, ...]:
    """The beginning of a command line for which systemd runs, with the failed units that the file
    `failed` names."""
    (node.directory / "failed").touch()
    tool = node.directory / "tools" / "systemctl"
    tool.parent.mkdir()
    tool.write_text(f"#!/bin/sh\ncat {node.directory}/failed\n")
    tool.chmod(0o755)
    script = 'mount -t tmpfs none /run && mkdir -p /run/systemd/system && exec "$@"'
    return ("sh", "-c", script, "sh", "env", f"PATH={tool.parent}:{os.environ['PATH']}")


def little_memory(node: LocalNode) -> tuple[str, ...]:
    """The beginning of a command line that sees a host of 1 GiB, with 300 MiB left."""
    found = Path("/proc/meminfo").read_text()
    path = node.directory / "meminfo"
    for name, size in (("MemTotal", 1024), ("MemFree", 300), ("MemAvailable", 300)):
        found = re.sub(rf"({name}:\s+)\d+", rf"\g<1>{size * 1024}", found)
    path.write_text(found)
    return ("sh", "-c", f'mount --bind {path} /proc/meminfo && exec "$@"', "sh")


class Bench:
    """Runs the sites side by side. `starting`: one cluster starts after the other."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.starting = threading.Lock()
        self.is_over = threading.Event()
        self.wrong: dict[str, list[str]] = {}
        self.limited: list[str] = []
        """The faults that have shown a known limit."""

    def wait(self, timeout_s: float, condition: Callable[[], bool] = lambda: False) -> None:
        """Wait for this, but not longer. Errors: KeyboardInterrupt if the user ends the script."""
        until = time.monotonic() + timeout_s
        while time.monotonic() < until and not condition():
            if self.is_over.wait(POLL_INTERVAL_S):
                raise KeyboardInterrupt

    def run(self, name: str, faults: Mapping[str, Fault]) -> None:
        size, voters, workers = SITES[name]
        directory = self.directory / name
        directory.mkdir()
        more = {"worker": {"addresses": ["10.77.0.100/24"]}}
        stalls = ["n3"] if "hang" in faults else []
        fast = fast_clock(directory)
        with contextlib.ExitStack() as stack:
            shape = Shape(size, voters, 3_600.0)
            made = stack.enter_context(
                hosts(directory / "nodes", shape, name=f"told-{name}", more=more, with_image=stalls)
            )
            made.network.add_other(SWITCH)
            with made.network.at(0):
                site = Site(made, stack.enter_context(SmtpStub(host=SWITCH)))
            with self.starting:
                for node in made.nodes:
                    own = SETTINGS.format(smtp=site.mail.place, directory=node.directory)
                    node.config_path.write_text(node.config_path.read_text() + own)
                    node.prefix += fast
                    node.prefix += () if workers else systemd(node)  # a worker would use it
                    node.prefix += little_memory(node) if name == "fit" else ()
                    made.start(node)
                self.wait(START_S, site.is_whole)
                for number in map(int, workers):
                    site.node(number).start_worker()
            self.wait(15.0)  # a worker is known after its first renewals
            self.hurt(site, name, faults)

    def hurt(self, site: Site, name: str, faults: Mapping[str, Fault]) -> None:
        def are_reported() -> bool:
            alerts = ask(site.node(1), "alerts")
            known = "\n".join(row.text for row in alerts.alarms) if alerts else ""
            site.earlier.update(map(plain, known.splitlines()))
            mailed = "\n".join(mail.get_content() for mail in site.mail.mails)
            expected = (
                (fault.says, mailed if fault.is_mailed else known) for fault in faults.values()
            )
            return all(re.search(says, text) for says, text in expected)

        def are_over() -> bool:
            alerts = ask(site.node(1), "alerts")
            lasting = (
                [row.text for row in alerts.alarms if row.state == "lasts"] if alerts else [""]
            )
            return all(re.search(SHARED, text) for text in lasting)

        with contextlib.ExitStack() as ends:
            for fault in faults.values():
                ends.callback(fault.end, site)
                fault.begin(site)
            self.wait(ALERT_TIMEOUT_S, are_reported)
            self.wait(20.0)  # a second message for the same cause may follow
            during = views(site)
            may_lack_mail = {key: fault.may_lack_mail(site) for key, fault in faults.items()}
        self.wait(OVER_S, are_over)
        self.wait(120.0)  # an end is sent within 90 s, and this machine is busy
        after = views(site)
        silent = [f"{view} gave no answer" for view in sorted(site.unanswered)]
        with self.starting:
            for key, fault in faults.items():
                found = rows_of(fault, during)
                judged = without_known_limits(fault, found, may_lack_mail=may_lack_mail[key])
                mistakes = mistakes_in(judged, rows_of(fault, after), site.earlier)
                self.wrong[key] = [*dict.fromkeys(mistakes), *silent]
                print(f"\n{fault.title} ({key})")
                for view, rows in found.items():
                    for row in rows or [Row("-", "")]:
                        print(f"  {view:8}{row.severity:8}{row.text}")
                if judged != found:
                    self.limited.append(key)
                    print("  expected deviation: see docs/reference/alert-details.md#known-limits")
                print(f"  => {'; '.join(self.wrong[key]) or 'all agree'}", flush=True)
            for row in {*during["alerts"], *during["mail"]}:
                if not any(re.search(fault.says, row.text) for fault in faults.values()):
                    print(f"  {name}: of no fault: {row.text}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default=",".join(FAULTS), help="names, with commas between them")
    arguments = parser.parse_args()
    names = list(dict.fromkeys(arguments.only.split(",")))
    if unknown := [name for name in names if name not in FAULTS]:
        parser.error(f"no such fault: {', '.join(unknown)}; there are {', '.join(FAULTS)}")
    require("alerts")
    with tempfile.TemporaryDirectory(prefix="muster-told-") as directory:
        bench = Bench(Path(directory))
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: bench.is_over.set())
        with ThreadPoolExecutor(SITES_AT_ONCE) as pool:
            running = {}
            for site in SITES:
                chosen = {name: FAULTS[name] for name in names if FAULTS[name].site == site}
                if chosen:
                    running[site] = pool.submit(bench.run, site, chosen)
        for site, future in running.items():
            if error := future.exception():
                print(f"{site}: {type(error).__name__}: {error}", file=sys.stderr)
    good = sum(not wrong for wrong in bench.wrong.values())
    print(f"\n{good} of {len(names)} faults: all views agree, and one message tells of it")
    if bench.limited:
        print(f"apart from the known limits that showed for: {', '.join(bench.limited)}")
    return 0 if good == len(names) else 1


if __name__ == "__main__":
    sys.exit(main())
