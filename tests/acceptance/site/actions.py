"""The operator runs the site with the commands of the manual."""

from __future__ import annotations

import json
import math
import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from acceptance.site import declarations, old_carts
from acceptance.site.declarations import NAMES, PROJECT, SICK
from acceptance.site.hosts import DATABASE, INGRESS, SITE_WORKER, WORKER, Host
from acceptance.site.records import Period, Records, Release
from systemd.containers import Failed
from systemd.journey import SECRET, expect

COMMAND_TIMEOUT_S: Final = 1800.0
"""On saturated cores, a backup, an import or a restore takes up to a quarter of an hour."""
RETRY_INTERVAL_S: Final = 3.0
ENABLE_INGRESS: Final = f"muster ingress enable --address {INGRESS}/24 --internal '*'"
FOUNDATIONS: Final = (
    f"{ENABLE_INGRESS} --everywhere",
    f"muster postgres create db --address {DATABASE}/24",
    f"muster postgres add db {PROJECT} --for {PROJECT}",
)


class Backup(NamedTuple):
    path: str
    releases: dict[str, str]
    secret: str


class Operator:
    """Each public method is one action. It takes the host to act on, and perhaps a program, and
    returns a summary. Errors: Failed."""

    def __init__(self, hosts: Sequence[Host], package: Path, records: Records) -> None:
        self.is_disturbed = False
        """Whether a fault accompanies the present action. Only then may a command fail."""
        self.releases = dict.fromkeys(NAMES, "1")
        self._hosts = hosts
        self._package = package
        self._records = records
        self._work = hosts[0].work
        self._deployments = 1
        self._backup: Backup | None = None

    def _run(self, command: str, *hosts: Host, code: int = 0) -> str:
        """Run a command on one of these hosts, or of all. During a fault, repeat it until it has
        this exit code."""
        began = time.time()
        candidates = list(hosts or self._hosts)
        while True:
            host = next((each for each in candidates if each.is_up), candidates[0])
            try:
                return host.run(command, code=code, timeout_s=COMMAND_TIMEOUT_S)
            except Failed as error:
                if not self.is_disturbed or time.time() > began + COMMAND_TIMEOUT_S:
                    raise
                with (self._work / "retries").open("a") as log:
                    print(time.strftime("%T"), error, file=log)
            candidates.append(candidates.pop(0))
            time.sleep(RETRY_INTERVAL_S)  # the fault ends by a timer, so there is no event

    def _others(self, host: Host) -> list[Host]:
        return [each for each in self._hosts if each is not host]

    def _apply(self, name: str, *hosts: Host) -> str:
        return self._run(declarations.apply_command(name, self.releases[name]), *hosts)

    def _replace_release(self, name: str, release: str, work: Callable[[], object]) -> None:
        """Record that this release may answer during `work`, and no other one after it."""
        earlier = [x for x in self._records.releases if x.program == name and x.ended == math.inf]
        self._records.releases.append(Release(name, release, time.time()))
        declarations.write(self._work / "ops", name, release)
        self.releases[name] = release
        work()
        for each in earlier:
            each.ended = time.time()

    # --- the set-up -----------------------------------------------------------------------------

    def create_cluster(self, options: str = WORKER) -> None:
        first, *others = self._hosts
        result = json.loads(first.run(f"muster init {options} --json"))
        for host in others:
            host.run(f"echo {result['secret']} | {result['join']}")

    def declare(self) -> None:
        for command in FOUNDATIONS:
            self._run(command)
        for name, release in self.releases.items():
            self._replace_release(name, release, lambda name=name: self._apply(name))

    def import_carts(self, count: int) -> None:
        old_carts.write(self._work / "ops/carts.jsonl", count)
        self._run("muster stop cart && muster state import cart /ops/carts.jsonl")
        self._run("rm /ops/carts.jsonl && muster start cart")
        self._records.old_carts = count

    def compare_carts(self) -> None:
        self._run("muster state export cart >/ops/carts.jsonl")
        wrong = old_carts.differing(self._work / "ops/carts.jsonl", self._records.old_carts)
        expect(not wrong, f"{len(wrong)} imported carts are missing or wrong, such as {wrong[:3]}")

    # --- actions --------------------------------------------------------------------------------

    def deploy(self, host: Host, name: str) -> str:
        """Two jobs of a CI system deploy the same version at once."""
        self._deployments += 1
        release = str(self._deployments)

        def apply_twice() -> None:
            orders = [host, *self._others(host)], [*self._others(host), host]
            with ThreadPoolExecutor() as pool:
                list(pool.map(lambda hosts: self._apply(name, *hosts), orders))

        self._replace_release(name, release, apply_twice)
        return f"{name} {release}"

    def deploy_sick(self, host: Host, name: str) -> str:
        """The deployment must fail. Then the operator applies the good file again."""
        declarations.write(self._work / "ops", name, SICK)
        hosts = host, *self._others(host)
        # During a fault, `_run` would repeat a command that has wrongly succeeded.
        command = f"{declarations.apply_command(name, SICK)} && touch /ops/accepted"
        output = self._run(command, *hosts, code=1)
        expect(not (self._work / "ops/accepted").exists(), "the bad version was accepted")
        expect("rolled back" in output or self.is_disturbed, f"no rollback: {output}")
        declarations.write(self._work / "ops", name, self.releases[name])
        self._apply(name, *hosts)
        return name

    def repeat(self, host: Host) -> str:
        """Repeat the commands that made the site. That must restart nothing."""
        runs = self._work / "ledger/runs"
        before = set(runs.iterdir())
        hosts = host, *self._others(host)
        for command in FOUNDATIONS:
            self._run(command, *hosts)
        for name in NAMES:
            self._apply(name, *hosts)
        self._run(f"muster start wiki && muster undrain {host.name}", *hosts)
        started = [each.name for each in set(runs.iterdir()) - before]
        expect(not started or self.is_disturbed, f"it has started {started}")
        return host.name

    def drain(self, host: Host) -> str:
        self._run(f"muster drain {host.name}")
        self._run(f"muster undrain {host.name}")
        return host.name

    def reboot(self, host: Host) -> str:
        """Without a drain, as an unattended upgrade of the kernel does."""
        host.power_off(within_s=COMMAND_TIMEOUT_S)
        host.start()
        return host.name

    def back_up(self, host: Host) -> str:
        output = self._run("muster backup /vault --keep 2", host, *self._others(host))
        path = re.search(r"^(/vault/\S+): complete", output, re.MULTILINE)[1]
        self._run(f"muster backup check {path}")
        self._backup = Backup(path, dict(self.releases), host.read(SECRET))
        return path

    def restore(self, host: Host, name: str) -> str:
        """Remove a program by mistake, and take it from the last backup."""
        if self._backup is None:
            self.back_up(host)
        path, releases, secret = self._backup
        (self._work / "vault/secret").touch(0o600)
        (self._work / "vault/secret").write_text(secret)
        hosts = host, *self._others(host)
        self._records.stops.append(Period(name, began := time.time(), math.inf))

        def take_from_backup() -> None:
            self._run(f"muster rm {name} || ! muster ps {name}", *hosts)
            restore = f"muster restore {path} --only {name} --secret-file /vault/secret"
            output = self._run(restore, *hosts)
            if name != PROJECT:  # its data have stayed in the database
                as_of = re.search(r"restored as of ([\d-]+ [\d:]+)", output)[1]
                since = time.mktime(time.strptime(as_of, "%Y-%m-%d %H:%M:%S"))
                self._records.losses.add(Period(name, since, time.time()))
            self._records.stops[-1] = Period(name, began, time.time())
            self._run(f"muster start {name}", *hosts)

        self._replace_release(name, releases[name], take_from_backup)
        return name

    def rotate(self, host: Host) -> str:
        """docs/operating/cluster-secret.md"""
        for step in ("add", "use other", "remove other"):
            try:
                self._run(f"muster keys {step}", host)
            except Failed:
                if step != "remove other":
                    raise
                time.sleep(3 * RETRY_INTERVAL_S)  # the manual says: retry in a few seconds
                self._run(f"muster keys {step}", host)
            self._run(f"cp -p {SECRET} /vault/rotated", host)
            for each in self._others(host):
                self._run(f"cp -p /vault/rotated {SECRET} && sync {SECRET}", each)
            for each in self._hosts:
                self._run("systemctl reload-or-restart musterd", each)
            self._run("muster keys status", host)
        return f"on {host.name}"

    def replace(self, host: Host) -> str:
        """A host dies, and a new one gets its name and address: docs/operating/hosts.md"""
        others = self._others(host)
        secret = host.read(SECRET)
        host.lose_disk()
        failed = f"muster members --state failed | grep ' {host.name} '"
        self._run(f"for _ in $(seq 60); do {failed} && exit; sleep 1; done; exit 1", *others)
        self._run(f"muster raft remove {host.name}", *others)
        self._run(f"muster forget {host.name}", *others)
        host.provision(self._package)
        host.write("/root/secret", secret, 0o600)
        members = " ".join(each.address for each in others)
        self._run(f"muster join {members} {SITE_WORKER} --secret-file /root/secret", host)
        return host.name
