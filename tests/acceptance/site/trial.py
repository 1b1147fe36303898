"""Runs the site, lets the events happen, and has the records judged after each one."""

import contextlib
import itertools
import math
import random
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from acceptance.site import cms
from acceptance.site.actions import Operator
from acceptance.site.declarations import NAMES
from acceptance.site.excuses import PATIENCE_S, PLANNED
from acceptance.site.hosts import INGRESS
from acceptance.site.judges import JUDGES
from acceptance.site.records import SERVICES, STACKS, Disturbance, Records, Status
from acceptance.site.schedule import ACTIONS, FAULTS, TARGETS
from hostkit.host import LOG
from hostkit.ledger import Period, clock
from hostkit.visitor import CONNECT_TIMEOUT_S, ERRORS, Visitor, Website
from hostkit.waiting import until

RECOVERY_TIMEOUT_S = 420.0
FAULT_DELAY_S = 10.0
"""The second of two things begins at most so long after the first."""
BROWSER_TIMEOUT_S = 300.0
"""During planned work, a visitor waits as long as a browser. Otherwise, it soon gives up, and sends
a new request."""
PRIMARY = b"postgres: db: walwriter"
DATABASE_GROUPS = "*/system.slice/muster-worker.service/copy-db-*/**/cgroup.procs"
OBJECTIONS_SHOWN = 20
"""After an event, the run reports at most so many new objections of each judge."""
STATUS_PORT = 7412
WITH_DATA = ("shop", "wiki", "cart")
COSTLY = ("cms", "cart", "pool")
"""Their visitors pause longer, or they would leave two slow cores no time for the events."""
VIEWS = ("status", "ps", "routes", "data", "moves", "blobs", "failover", "postgres status")
LOGS = ("logs db -n 1000", "logs db-proxy -n 300", "logs cms -n 100 --grep Error")


class Trial(contextlib.ExitStack):
    """A site with these programs on new hosts. After a failure in its `with` block, it prints
    what muster shows."""

    def __init__(self, lab, hosts, programs=NAMES):
        super().__init__()
        self.records = Records()
        self.objections = {}
        """The lines of each judge that has objected after any event."""
        self.operator = Operator(hosts, lab.shared, self.records, programs)
        self._lab = lab
        self._cluster = hosts.cluster
        self._timeout_s = PATIENCE_S
        self._services = [name for name in SERVICES if name in programs]
        self._ledger = lab.shared / "ledger"
        self.operator.set_up()

    def __exit__(self, kind, *details):
        super().__exit__(kind, *details)
        if kind is not None:
            newest = {each.service: each for each in self.records.requests.failed()}
            print("The newest failed requests:", *newest.values(), sep="\n")
            explanations = (f"explain {name}" for name in self._services)
            for view in (*VIEWS, "events --limit 300", *explanations, *LOGS):
                print(self._cluster.run(f"muster {view}", code=None))

    def host_of(self, program):
        place = self._cluster.run(f"muster where {program}")
        return next(host for host in self._cluster if host.name in place)

    # --- clients --------------------------------------------------------------------------------

    def visit(self):
        """Start a visitor for each service, and a watcher of each host's status."""
        self._authority = self._cluster.run("muster ingress ca")
        if cms.NAME in self._services:
            self._editor = cms.Editor(self._cluster)
        for name in self._services:

            def send(token, name=name):
                return self._ask(name, token, timeout_s=self._timeout_s)

            interval_s = 1.0 if name in COSTLY else 0.5
            self.enter_context(Visitor(send, name, self.records.requests, interval_s=interval_s))
        for index in range(len(self._cluster)):

            def watch(_, index=index):
                self._watch(self._cluster[index])

            self.enter_context(Visitor(watch, interval_s=1.0))
        self._settle()
        self._judge()
        assert not self.objections

    def _site(self, service, address=INGRESS, timeout_s=60.0):
        name = f"{service if service in STACKS else 'front'}.test"
        connect_s = timeout_s if timeout_s > PATIENCE_S else CONNECT_TIMEOUT_S
        times = {"timeout_s": timeout_s, "connect_timeout_s": connect_s}
        return Website(address, name=name, authority=self._authority, **times)

    def _ask(self, service, token="", **options):
        """Send a token through the ingress, or without one, list the tokens."""
        site = self._site(service, **options)
        if service == cms.NAME:
            return self._editor.upload(site, token)
        return site.request("POST" if token else "GET", f"/{service}/{token}").json()

    def _watch(self, host):
        """/readyz repeats the verdict of `muster status`, and fails without a quorum."""
        began, verdict = time.time(), "not ready"
        with contextlib.suppress(*ERRORS), host.network():
            verdict = (
                Website("127.0.0.1", STATUS_PORT, timeout_s=2).get("/readyz").json()["verdict"]
            )
        status = Status(host.name, began, verdict, host.has_address(INGRESS), _has_primary(host))
        self.records.statuses.append(status)

    # --- events ---------------------------------------------------------------------------------

    def happen(self, event):
        """Let an event happen, wait until the site has recovered, and judge all records."""
        began = time.time()
        chance = random.Random(self._lab.random.random())
        hosts = self._choose_hosts(event, chance)
        self.operator.is_disturbed = len(event) > 1
        if all(part.partition(":")[0] in PLANNED for part in event):
            self._timeout_s = BROWSER_TIMEOUT_S
        with ThreadPoolExecutor() as pool:
            parts = []
            for name, host in zip(event, hosts, strict=True):
                delay_s = chance.uniform(0, FAULT_DELAY_S) if parts else 0.0
                own = random.Random(chance.random())
                parts.append(pool.submit(self._do, name, host, own, delay_s))
        self.records.events.append([part.result() for part in parts])
        self.operator.is_disturbed = False
        self._settle()
        self._timeout_s = PATIENCE_S
        gaps = {name: self.records.requests.of(name).gap_s(began) for name in self._services}
        down = ", ".join(f"{name} {gap_s:.0f} s" for name, gap_s in gaps.items() if gap_s > 4)
        what = " + ".join(map(str, self.records.events[-1]))
        failed = len(self.records.requests.since(began).failed())
        self._lab.report(f"{clock(began)} {what}; {failed} failed; down: {down or 'nothing'}")
        self._judge()

    def _choose_hosts(self, event, chance):
        """Another one for each part."""
        hosts = chance.sample(self._cluster, len(self._cluster))
        for index, (name, _, target) in enumerate(each.partition(":") for each in event):
            if target and name not in TARGETS:
                other = hosts.index(self.host_of(target))
                hosts[index], hosts[other] = hosts[other], hosts[index]
        return hosts[: len(event)]

    def _do(self, part, host, chance, delay_s):
        """Returns the record of this part of an event."""
        time.sleep(delay_s)  # so that it meets the other at any of its steps
        began = time.time()
        name, _, target = part.partition(":")
        if name in TARGETS:
            program = target or chance.choice(TARGETS[name])
            ACTIONS[name](self.operator, host, program)
            return Disturbance(name, began, time.time(), program=program)
        if name in ACTIONS:
            ACTIONS[name](self.operator, host)
            hosts = self._cluster if name == "reboots" else [host]
            return Disturbance(name, began, time.time(), [each.name for each in hosts])
        hit = FAULTS[name]
        hosts = self._cluster if hit.is_everywhere else [host]
        with hit.fault(*hosts):
            if hit.causes_failover and not self.operator.is_disturbed:
                self._await_answers()
            else:
                seconds = self._lab.size(hit.seconds[0], chance.uniform(*hit.seconds))
                time.sleep(seconds)  # services may stay down until it ends
        return Disturbance(name, began, time.time(), [each.name for each in hosts])

    def _settle(self):
        """Wait until the site is healthy and protected, without the help of the operator."""
        self._await_answers()
        until(self._is_protected, "the site is not healthy and protected", RECOVERY_TIMEOUT_S)
        until(self._do_all_hosts_serve, "not every host serves every site", RECOVERY_TIMEOUT_S)
        self._await_answers()
        if cms.NAME in self._services:
            token = self.records.requests.of(cms.NAME).acknowledged()[-1].token
            until(lambda: self._is_indexed(token), "the worker does nothing", RECOVERY_TIMEOUT_S)

    def _is_indexed(self, token):
        with contextlib.suppress(*ERRORS):
            return cms.is_indexed(self._site(cms.NAME), token)

    def _await_answers(self):
        began = time.time()

        def have_answered():
            new = self.records.requests.since(began).acknowledged()
            return {each.service for each in new} == set(self._services)

        until(have_answered, "not all services answer", RECOVERY_TIMEOUT_S)

    def _is_protected(self):
        newest = {each.host: each.verdict for each in self.records.statuses[-9:]}
        if list(newest.values()) != ["HEALTHY"] * len(self._cluster):
            return False
        commands = "muster postgres status; muster data && muster explain report"
        views = self._cluster.run(commands, code=None)
        has_standbys = " synchronous " in views and " streaming " in views
        has_workers = views.count("could run here") == len(newest)
        has_replicas = "not protected" not in views and "no connection" not in views
        return (has_standbys or cms.NAME not in self._services) and has_workers and has_replicas

    def _do_all_hosts_serve(self):
        with contextlib.suppress(*ERRORS):
            for host, name in itertools.product(self._cluster, {*STACKS} & {*self._services}):
                self._ask(name, uuid.uuid4().hex, address=host.address)
            return True

    # --- the verdict ----------------------------------------------------------------------------

    def _judge(self):
        until(self._read_tokens, "the services do not list their tokens", RECOVERY_TIMEOUT_S)
        self._read_ledgers()
        self._read_announcements()
        for name, judge in JUDGES.items():
            if lines := list(judge(self.records)):
                new = [line for line in lines if line not in self.objections.get(name, ())]
                for line in new[:OBJECTIONS_SHOWN]:
                    self._lab.report(f"`{name}` objects: {line}")
                self.objections[name] = lines

    def _read_tokens(self):
        self.records.kept_at = time.time()
        try:
            self.records.kept = {x: self._ask(x) for x in WITH_DATA if x in self._services}
            if cms.NAME in self._services:
                self.records.kept[cms.NAME] = cms.uploads(self.host_of(cms.NAME))
                self.records.rows = cms.rows(self._cluster)
        except ERRORS as error:
            LOG.info("a service does not list its tokens: %r", error)
            return False
        return True

    def _read_ledgers(self):
        records = self.records
        records.runs = [
            Period(path.name.partition(".")[0], float(beats[0]), float(beats[-1]))
            for path in (self._ledger / "runs").iterdir()
            if (beats := _lines(path))
        ]
        attempts = map(str.split, _lines(self._ledger / "mails"))
        records.attempts = [(token, int(tries)) for token, tries in attempts]
        records.payments = {tuple(line.split()) for line in _lines(self._ledger / "payments")}
        records.cron_starts = list(map(float, _lines(self._ledger / "report")))

    def _read_announcements(self):
        """Each host keeps the events that it has seen."""
        for host in self._cluster:
            for event in host.json("muster events --type 'program.*' --limit 1000")["events"]:
                if (data := event["data"]).get("lost_until"):
                    loss = Period(data["name"], data["lost_since"], data["lost_until"])
                    self.records.losses.add(loss)

    def finish(self):
        """End the clients, and judge what takes time: the queue and the cron job."""
        self.close()
        records = self.records
        sent = {each.token for each in records.requests.of("mails").acknowledged()}

        def is_done():
            self._read_ledgers()
            is_on_time = max(records.cron_starts, default=-math.inf) > time.time() - 60
            return is_on_time and sent <= {token for token, _ in records.attempts}

        until(is_done, "a job is lost, or the cron job does not run", RECOVERY_TIMEOUT_S)
        self._judge()
        self._lab.report(f"{records.requests.summary()}; {len(records.losses)} announced losses")


def _has_primary(host):
    """The titles of its processes tell, because its disk may stall."""
    with contextlib.suppress(OSError):
        for group in host.control_group.glob(DATABASE_GROUPS):
            for pid in group.read_text().split():
                with contextlib.suppress(OSError):
                    if Path(f"/proc/{pid}/cmdline").read_bytes().startswith(PRIMARY):
                        return True
    return False


def _lines(path):
    """Without a last line that is still being written."""
    return path.read_text().split("\n")[:-1]
