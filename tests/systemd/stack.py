"""Three hosts: PostgreSQL and an application with a second volume fail over as one group.

A client outside the hosts adds numbered rows, one at a time, and keeps a ledger of the replies. For
each row, the application first writes the number to its own volume, and then to the database. So at
any moment, its file has the last number of the database, or the next one. A member that runs before
it notes both numbers at each start, and each reply has them.
"""

from __future__ import annotations

import http.client
import itertools
import statistics
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from systemd.background import Background
from systemd.cluster import each
from systemd.containers import Container, Failed
from systemd.debian_images import APPLICATION, POSTGRES
from systemd.journey import READY_S, expect, is_healthy
from systemd.report import Report
from systemd.stack_hosts import boot, leftovers, set_up_hosts, wait_until_clean
from systemd.worker import ADDRESS, shown

ROUNDS: Final = 10
FAILOVER_S: Final = 90.0
EVERY_S: Final = 2.0

TOML: Final = f"""\
[shop]
data = "/srv/shop"
data-every = "{EVERY_S:g}s"
data-copies = 2
network = "private"
address = "{ADDRESS}/24"

[[shop.members]]
name = "db"
image = "{POSTGRES.name}"
volume = ["db:/var/lib/postgresql/data"]
health = ["pg_isready", "-h", "127.0.0.1"]
shm-size = "128M"
stop-after = "30s"

[[shop.members]]
name = "migrate"
image = "{APPLICATION.name}"
volume = ["files:/data"]
file = ["./migrate:/migrate"]
entrypoint = ["/migrate"]
once = true

[[shop.members]]
name = "app"
image = "{APPLICATION.name}"
volume = ["files:/data"]
file = ["./cgi-bin:/www/cgi-bin"]
port = {{ http = "80:80" }}
health = "http://127.0.0.1/cgi-bin/ping"
restart = "alone"
init = true
read-only = true
cap-drop = ["ALL"]
"""

SHELL: Final = f"""\
#!/bin/sh -e
sql() {{ {APPLICATION.programs[0]} -h db -U postgres -qAt -c "$1"; }}
"""
REPLY: Final = "printf 'Content-Type: text/plain\\r\\n\\r\\n%s\\n'"

SCRIPTS: Final = {
    "migrate": """
sql 'create table if not exists rows (number int primary key, token int)'
touch /data/numbers
in_file=$(tail -n 1 /data/numbers)
in_database=$(sql 'select coalesce(max(number), 0) from rows')
echo "$MUSTER_NODE $MUSTER_EPOCH ${in_file:-0} $in_database" >/data/found
""",
    "cgi-bin/add": f"""
number=$(sql 'select coalesce(max(number), 0) + 1 from rows')
echo $number >>/data/numbers
sql "insert into rows values ($number, $QUERY_STRING)"
{REPLY} "$number $(cat /data/found)"
""",
    "cgi-bin/rows": f"""
rows=$(sql 'select number, token from rows')
{REPLY} "$rows"
""",
    "cgi-bin/ping": f"{REPLY} pong",
}

DIAGNOSTICS: Final = "muster ps; muster data shop; muster explain shop; muster logs -n 40 shop"


class Reply(NamedTuple):
    """One row that the application has acknowledged, and what its group found at its start."""

    at: float
    token: int
    number: int
    node: str
    epoch: int
    in_file: int
    in_database: int


class Client(Background):
    """Adds rows without a pause, until it is closed."""

    def __init__(self) -> None:
        self.ledger: list[Reply] = []
        super().__init__()

    def _run(self) -> None:
        for token in itertools.count():
            fields = get(f"/cgi-bin/add?{token}").split()
            if len(fields) == 5:
                number, node, *start = fields
                reply = Reply(time.monotonic(), token, int(number), node, *map(int, start))
                self.ledger.append(reply)
            if self._is_closed.wait(0.0 if fields else 0.1):
                return


def get(path: str) -> str:
    """The body of a reply from the floating address; "" if there is none."""
    connection = http.client.HTTPConnection(ADDRESS, timeout=1.0)
    try:
        connection.connect()
        assert connection.sock is not None
        connection.sock.settimeout(5.0)  # longer than a freeze
        connection.request("GET", path)
        response = connection.getresponse()
        return response.read().decode() if response.status == http.client.OK else ""
    except (OSError, http.client.HTTPException):
        return ""
    finally:
        connection.close()


class Judge:
    """Compares the database with the client's ledger after each change of hosts."""

    def __init__(self, hosts: Sequence[Container], client: Client) -> None:
        self.hosts = hosts
        self.ledger = client.ledger
        self.outages_s: list[float] = []
        self.losses_s: list[float] = []
        self._lost: set[Reply] = set()

    def holder(self) -> Container:
        """The host that answers now."""
        count = len(self.ledger)
        self.hosts[0].until(lambda: len(self.ledger) > count + 10, FAILOVER_S, "no replies")
        return next(host for host in self.hosts if host.name == self.ledger[-1].node)

    def after(self, change: Callable[[], object], *, safe_until: float | None = None) -> str:
        """Judge a change. It may lose only the newest rows, and none from before `safe_until`.
        Without that time, it may lose none."""
        epoch = self.ledger[-1].epoch
        change()
        self.hosts[0].until(lambda: self.ledger[-1].epoch > epoch, FAILOVER_S, "no new start")
        ledger = list(self.ledger)
        before = [each for each in ledger if each.epoch <= epoch and each not in self._lost]
        first = next(each for each in ledger if each.epoch > epoch)
        expect(
            first.in_file - first.in_database in (0, 1),
            f"the volumes are of different moments: {first}",
        )
        text = self.hosts[0].until(lambda: get("/cgi-bin/rows"), READY_S, "no rows")
        rows = set(text.split())
        lost = [each for each in before if f"{each.number}|{each.token}" not in rows]
        expect(lost == before[len(before) - len(lost) :], f"rows in the middle are lost: {lost}")
        may_lose = not lost or (safe_until is not None and lost[0].at > safe_until)
        expect(may_lose, f"{len(lost)} rows are lost, from {lost[:1]} on")
        self._lost.update(lost)
        self.outages_s.append(first.at - before[-1].at)
        self.losses_s.append(before[-1].at - before[-len(lost) - 1].at)
        outage = f"{first.node} answers after {self.outages_s[-1]:.1f} s"
        return f"{outage}; lost {len(lost)} rows; found {first.in_file} and {first.in_database}"

    def summary(self) -> str:
        """The figures since the last summary."""
        outages = f"{statistics.median(self.outages_s):.1f} s, at most {max(self.outages_s):.1f} s"
        text = f"median outage {outages}; lost at most {max(self.losses_s):.1f} s of rows"
        self.outages_s.clear()
        self.losses_s.clear()
        return f"{text}; {len(self.ledger)} rows acknowledged so far, {len(self._lost)} lost"


def stack(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    set_up_hosts(report, hosts, package, (POSTGRES, APPLICATION))
    client = Client()
    try:
        report.step("muster apply", lambda: apply(hosts[0]))
        _change_hosts(report, Judge(hosts, client))
    except Failed as error:
        running = [host for host in hosts if host.proc("comm")]
        raise Failed(f"{error}\n{running[0].run(DIAGNOSTICS, code=None)}") from error
    finally:
        client.close()
    report.step("muster rm", lambda: _remove(hosts))
    report.step("power off all", lambda: each(hosts, lambda host: host.power_off()))


def apply(host: Container) -> None:
    host.write("/root/shop/shop.toml", TOML)
    for name, text in SCRIPTS.items():
        host.write(f"/root/shop/{name}", SHELL + text, 0o755)
    host.run("muster apply /root/shop/shop.toml --yes")


def _change_hosts(report: Report, judge: Judge) -> None:
    step = report.step
    step("all of the stack is on one host", lambda: _is_alone(judge))
    for number in range(1, ROUNDS + 1):
        step(f"planned move {number}", lambda: _move(judge))
    step(f"{ROUNDS} planned moves", judge.summary)
    for number in range(1, ROUNDS + 1):
        step(f"dead host {number}", lambda number=number: _cut_power(judge, number))
    step(f"{ROUNDS} dead hosts", judge.summary)
    step("its worker is killed", lambda: _end_worker(judge, is_killed=True))
    step("its worker stops", lambda: _end_worker(judge, is_killed=False))
    step("an export has both volumes", lambda: _export(judge.holder()))


def _is_alone(judge: Judge) -> None:
    holder = judge.holder()
    found = " ".join(leftovers(holder))
    for kind in ("container", "network", "veth", "aardvark-dns", "DNAT", "copy-shop"):
        expect(kind in found, f"the search for leftovers would miss {kind}: {found}")
    for host in judge.hosts:
        if host is not holder:
            wait_until_clean(host)


def _move(judge: Judge) -> str:
    holder = judge.holder()
    target = judge.hosts[judge.hosts.index(holder) - 1]
    summary = judge.after(lambda: holder.run(f"muster move shop --to {target.name}"))
    _is_alone(judge)
    return summary


def _synced(judge: Judge) -> tuple[Container, float]:
    """The holder, and a time until which the replicas have all rows."""
    holder = judge.holder()
    now = time.monotonic()
    holder.run("muster data sync shop")
    return holder, now


def _cut_power(judge: Judge, number: int) -> str:
    holder, safe_until = _synced(judge)
    threading.Event().wait(EVERY_S * (1 + number / ROUNDS))  # each time at another moment
    summary = judge.after(holder.cut_power, safe_until=safe_until)
    boot(holder)
    is_healthy(holder, voters=len(judge.hosts))
    _is_alone(judge)
    return summary


def _end_worker(judge: Judge, *, is_killed: bool) -> str:
    """No next worker cleans up: it starts only after the check."""
    holder, safe_until = _synced(judge)
    kill = f"kill -KILL {shown(holder, 'muster-worker', 'MainPID')}; " if is_killed else ""
    summary = judge.after(
        lambda: holder.run(f"{kill}systemctl stop muster-worker"),
        safe_until=safe_until if is_killed else None,
    )
    _is_alone(judge)
    holder.run("systemctl start muster-worker")
    return summary


def _export(host: Container) -> None:
    listing = host.run("muster data export shop - | tar --list --verbose --numeric-owner")
    for owner, name in (("999/999", "db/PG_VERSION"), ("1000/1000", "files/numbers")):
        lines = [line for line in listing.splitlines() if line.endswith(name)]
        expect(len(lines) == 1 and owner in lines[0], f"the export has {lines or listing[:500]}")


def _remove(hosts: Sequence[Container]) -> None:
    hosts[0].run("muster rm shop")
    each(hosts, wait_until_clean)
