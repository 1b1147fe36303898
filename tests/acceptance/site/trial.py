"""Runs the site, lets the events happen, and has the records judged after each one."""

from __future__ import annotations

import itertools
import json
import math
import random
import ssl
import subprocess
import time
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from acceptance.cuts import Violation, diff, write_library
from acceptance.site import clients
from acceptance.site.actions import Operator
from acceptance.site.faults import FAULTS
from acceptance.site.hosts import Host
from acceptance.site.judges import JUDGES
from acceptance.site.records import SERVICES, STACKS, Disturbance, Period, Records, clock
from acceptance.site.schedule import ACTIONS, TARGETS, Event
from systemd.background import Background
from systemd.containers import Failed
from systemd.journey import expect

LIBRARY: Final = "/srv/shop/files/library"
RECOVERY_TIMEOUT_S: Final = 420.0
POLL_INTERVAL_S: Final = 2.0
FAULT_DELAY_S: Final = 10.0
"""The second of two things begins at most so long after the first."""
VIEWS: Final = (
    "status",
    "ps",
    "routes",
    "data",
    "moves",
    "members",
    "blobs",
    "failover",
    "postgres status",
    "events --limit 300",
)


class Objection(Failed):
    """Some judges have found violations."""

    def __init__(self, violations: dict[str, list[str]]) -> None:
        lines = [f"{judge}: {line}" for judge, found in violations.items() for line in found[:10]]
        super().__init__("\n".join([f"{sum(map(len, violations.values()))} violations", *lines]))
        self.judges = set(violations)
        self.lines = lines


class Trial:
    """The steps of the test. Errors: Failed."""

    def __init__(self, hosts: Sequence[Host], package: Path, seed: int) -> None:
        self.records = Records()
        self.operator = Operator(hosts, package, self.records)
        self._hosts = hosts
        self._seed = seed
        self._chance = random.Random(seed)
        self._work = hosts[0].work
        self._ledger = self._work / "ledger"
        self._clients: list[Background] = []
        (self._ledger / "runs").mkdir()
        for name in ("mails", "report"):
            (self._ledger / name).touch()
            (self._ledger / name).chmod(0o666)

    def fill(self, files: int) -> None:
        """Give the shop its files, and keep a copy outside."""
        write_library(self._work / "library", files, self._seed)
        write_library(self._host_of("shop").path(LIBRARY), files, self._seed)
        self._hosts[0].run("muster data sync shop --timeout 400", timeout_s=RECOVERY_TIMEOUT_S)

    def visit(self) -> None:
        root = self._hosts[0].run("muster ingress ca")
        self._tls = ssl.create_default_context(cadata=root)
        self._clients += [clients.Visitor(name, self._tls, self.records) for name in SERVICES]
        self._clients += [clients.Watcher(host, self.records) for host in self._hosts]
        self._settle()
        self._judge()

    def close(self) -> None:
        with ThreadPoolExecutor(len(SERVICES)) as pool:
            list(pool.map(Background.close, self._clients))

    # --- events ---------------------------------------------------------------------------------

    def happen(self, event: Event) -> str:
        """Let an event happen, wait until the site has recovered, and judge all records."""
        began = time.time()
        chance = random.Random(self._chance.random())
        hosts = self._choose_hosts(event, chance)
        self.operator.is_disturbed = len(event) > 1
        with ThreadPoolExecutor() as pool:
            parts = []
            for name, host in zip(event, hosts, strict=True):
                delay_s = chance.uniform(0, FAULT_DELAY_S) if parts else 0.0
                own = random.Random(chance.random())
                parts.append(pool.submit(self._do, name, host, own, delay_s))
        disturbances, summaries = zip(*(part.result() for part in parts), strict=True)
        self.records.events.append(disturbances)
        self.operator.is_disturbed = False
        self._settle()
        self._judge()
        return f"{clock(began)}, {' + '.join(summaries)}; {self._outages(began)}"

    def _choose_hosts(self, event: Event, chance: random.Random) -> list[Host]:
        """Another one for each part."""
        hosts = chance.sample(self._hosts, len(self._hosts))
        for index, (name, _, target) in enumerate(each.partition(":") for each in event):
            if target and name not in TARGETS:
                other = hosts.index(self._host_of(target))
                hosts[index], hosts[other] = hosts[other], hosts[index]
        return hosts[: len(event)]

    def _do(
        self, part: str, host: Host, chance: random.Random, delay_s: float
    ) -> tuple[Disturbance, str]:
        """Returns the record of this part of an event, and its summary."""
        time.sleep(delay_s)  # so that it meets the other at any of its steps
        began = time.time()
        name, _, target = part.partition(":")
        if name in TARGETS:
            program = target or chance.choice(TARGETS[name])
            summary = ACTIONS[name](self.operator, host, program)
            return Disturbance(name, began, time.time(), program=program), summary
        if name in ACTIONS:
            summary = ACTIONS[name](self.operator, host)
            return Disturbance(name, began, time.time(), [host.name]), summary
        fault = FAULTS[name]
        hosts = self._hosts if fault.is_everywhere else [host]
        with fault.hit(hosts):
            if fault.causes_failover and not self.operator.is_disturbed:
                self._until_all_answer(time.time() + POLL_INTERVAL_S)
            else:
                time.sleep(chance.uniform(*fault.seconds))  # services may stay down until it ends
        names = [each.name for each in hosts]
        return Disturbance(name, began, time.time(), names), " ".join(names)

    def _settle(self) -> None:
        """Wait until the site is healthy and protected, without the help of the operator."""

        def is_ready() -> bool:
            newest = {each.host: each.verdict for each in self.records.statuses[-9:]}
            if list(newest.values()) != ["HEALTHY"] * len(self._hosts):
                return False
            commands = "muster postgres status && muster data && muster explain report"
            views = self._hosts[0].run(commands, code=None)
            has_standbys = " synchronous " in views and " streaming " in views
            has_workers = views.count("could run here") == len(newest)
            has_replicas = "not protected" not in views and "no connection" not in views
            return has_standbys and has_workers and has_replicas

        self._until_all_answer(time.time())
        self._until(is_ready, "the site is not healthy and protected")
        self._until(self._do_all_hosts_serve, "not every host serves every site")
        self._until_all_answer(time.time())

    def _do_all_hosts_serve(self) -> bool:
        try:
            for host, name in itertools.product(self._hosts, STACKS):
                clients.ask(self._tls, name, uuid.uuid4().hex, timeout_s=60.0, address=host.address)
        except clients.ERRORS:
            return False
        return True

    def _until_all_answer(self, since: float) -> None:
        def silent() -> set[str]:
            newest = itertools.takewhile(lambda x: x.ended > since, self.records.requests[::-1])
            return set(SERVICES) - {x.service for x in newest if x.answer and x.began > since}

        try:
            self._until(lambda: not silent(), "not all services answer")
        except Failed as error:
            raise Failed(f"{error}: {sorted(silent())}") from error

    def _until(self, condition: Callable[[], object], what: str) -> None:
        deadline = time.monotonic() + RECOVERY_TIMEOUT_S
        while not condition():
            expect(time.monotonic() < deadline, f"{what} within {RECOVERY_TIMEOUT_S:g} s")
            time.sleep(POLL_INTERVAL_S)  # more questions would take CPU time from the hosts

    # --- the verdict ----------------------------------------------------------------------------

    def _judge(self) -> None:
        self._until(self._read_tokens, "the services do not list their tokens")
        self._read_ledgers()
        self._read_announcements()
        found = {name: list(judge(self.records)) for name, judge in JUDGES.items()}
        if any(found.values()):
            raise Objection({name: lines for name, lines in found.items() if lines})

    def _read_tokens(self) -> bool:
        self.records.kept_at = time.time()
        try:
            for name in ("shop", "wiki", "orders", "cart"):
                self.records.kept[name] = clients.ask(self._tls, name, timeout_s=60.0)
        except clients.ERRORS:
            return False
        return True

    def _read_ledgers(self) -> None:
        records = self.records
        records.runs = [
            Period(path.name.partition(".")[0], float(beats[0]), float(beats[-1]))
            for path in (self._ledger / "runs").iterdir()
            if (beats := _lines(path))
        ]
        attempts = map(str.split, _lines(self._ledger / "mails"))
        records.attempts = [(token, int(tries)) for token, tries in attempts]
        records.cron_starts = list(map(float, _lines(self._ledger / "report")))

    def _read_announcements(self) -> None:
        """Each host keeps the events that it has seen."""
        for host in self._hosts:
            reply = host.run("muster events --type 'program.*' --limit 1000 --json")
            for event in json.loads(reply)["events"]:
                if (data := event["data"]).get("lost_until"):
                    loss = Period(data["name"], data["lost_since"], data["lost_until"])
                    self.records.losses.add(loss)

    def finish(self) -> str:
        """Judge what takes time: the queue, the cron job, the store and the files."""
        self.close()
        records = self.records
        sent = {each.token for each in records.requests if each.service == "mails" and each.answer}

        def is_done() -> bool:
            self._read_ledgers()
            is_on_time = max(records.cron_starts, default=-math.inf) > time.time() - 60
            return is_on_time and sent <= {token for token, _ in records.attempts}

        self._until(is_done, "the queue has lost a job, or the cron job does not run")
        self._judge()
        self.operator.compare_carts()
        try:
            diff(self._work / "library", self._host_of("shop").path(LIBRARY))
        except Violation as error:
            raise Failed(f"the files of the shop differ: {error}") from error
        return self._totals()

    def _host_of(self, program: str) -> Host:
        place = self._hosts[0].run(f"muster where {program}")
        return next(host for host in self._hosts if host.name in place)

    def _outages(self, since: float) -> str:
        gaps = {}
        for name in SERVICES:
            times = [x.ended for x in self.records.requests if x.service == name and x.answer]
            gaps[name] = max(b - a for a, b in itertools.pairwise(times) if b > since)
        longest = [f"{name} {gap:.0f} s" for name, gap in gaps.items() if gap > 2 * POLL_INTERVAL_S]
        return f"down: {', '.join(longest)}" if longest else "no outage"

    def _totals(self) -> str:
        records = self.records
        answered = [each for each in records.requests if each.answer]
        kept = {name: set(tokens) for name, tokens in records.kept.items()}
        missing = sum(x.service in kept and x.token not in kept[x.service] for x in answered)
        repeated = len(records.attempts) - len({token for token, _ in records.attempts})
        return (
            f"{len(answered)} answers, {len(records.requests) - len(answered)} failed requests, "
            f"{missing} writes lost in {len(records.losses)} announced periods, "
            f"{len(records.cron_starts)} cron runs, {repeated} retried jobs, "
            f"{len(records.statuses)} statuses"
        )

    def describe(self) -> str:
        """The newest failure of each service, and what muster shows."""
        failures = {each.service: each for each in self.records.requests if each.error}
        lines = [f"{clock(x.ended)} {x.service}: {x.error}" for x in failures.values()]
        host = next((each for each in self._hosts if each.is_up), self._hosts[0])
        views = [*VIEWS, *(f"explain {name}" for name in (*SERVICES, "ingress"))]
        try:
            for view in views:
                lines.append(host.run(f"muster {view}", code=None))
        except (Failed, OSError, subprocess.SubprocessError) as error:
            lines.append(str(error))  # it must not hide the failure itself
        return "\n".join(lines)


def _lines(path: Path) -> list[str]:
    """Without a last line that is still being written."""
    return path.read_text().split("\n")[:-1]
