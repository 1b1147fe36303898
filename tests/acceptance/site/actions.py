"""The operator runs the site with the commands of the manual."""

import contextlib
import itertools
import math
import re
import time

from acceptance.site import declarations, old_carts
from acceptance.site.declarations import OPS, PROJECT, SICK
from acceptance.site.records import Release
from hostkit import faults, images
from hostkit.booted import SECRET, SHARED
from hostkit.cluster import each
from hostkit.host import COMMAND_TIMEOUT_S, LOG
from hostkit.ledger import Period
from hostkit.network import NETWORK
from hostkit.waiting import Failed

INGRESS = f"{NETWORK}.80"
DATABASE = f"{NETWORK}.90"
VAULT = f"{SHARED}/vault"
WORKER = (
    f"--worker --allow-address {INGRESS}/24 --allow-address {DATABASE}/24 --allow-data /srv"
    f" --allow-image '{images.REGISTRY}/*' --allow-pushed-image '*' --allow-user postgres"
)
"""The options of `muster init` and `muster join`."""
ENABLE_INGRESS = f"muster ingress enable --address {INGRESS}/24 --internal '*' --everywhere"
CREATE_DATABASE = (
    f"muster postgres create db --address {DATABASE}/24",
    f"muster postgres add db {PROJECT} --for {PROJECT}",
)
UFW_HOST = "n2"
UFW_PORTS = ("7411", "7416/udp", "80,443,5432,8008/tcp")
"""docs/operating/firewalls.md"""
RETRY_INTERVAL_S = 3.0


def reload_firewall(host):
    """Debian's configuration of nftables deletes all rules, also those of Podman."""
    host.run("ufw reload" if host.name == UFW_HOST else "systemctl reload nftables")


class Operator:
    """An action takes the host to act on, and perhaps a program."""

    def __init__(self, cluster, shared, records, programs):
        self.is_disturbed = False
        """Whether a fault accompanies the present action. Only then may a command fail."""
        self._cluster = cluster
        self._shared = shared
        self._records = records
        self._releases = dict.fromkeys([*programs, "report"], "1")
        self._foundations = [ENABLE_INGRESS, *(CREATE_DATABASE if PROJECT in programs else ())]
        self._numbers = itertools.count(2)
        self._backup = None

    def _run(self, command, *hosts, code=0):
        """Run a command on the first of these hosts that is up. During a fault, they take turns
        until it has this exit code."""
        deadline = time.time() + COMMAND_TIMEOUT_S
        candidates = list(hosts or self._cluster)
        while True:
            host = next((each for each in candidates if each.is_up), candidates[0])
            try:
                return host.run(command, code=code)
            except Failed as error:
                if not self.is_disturbed or time.time() > deadline:
                    raise
                LOG.info("during a fault, %s", error)
            candidates.append(candidates.pop(0))
            time.sleep(RETRY_INTERVAL_S)  # the fault ends by a timer, so there is no event

    def _from(self, host):
        """All hosts, beginning with this one."""
        return host, *self._cluster.without(host)

    def _apply(self, name, *hosts):
        self._run(declarations.apply_command(name, self._releases[name]), *hosts)

    @contextlib.contextmanager
    def _new_release(self, name, release):
        """Record that this release may answer during the block, and no other one after it."""
        earlier = [x for x in self._records.releases if x.program == name and x.ended == math.inf]
        self._records.releases.append(Release(name, release, time.time()))
        declarations.write(self._shared / "ops", name, release)
        self._releases[name] = release
        yield
        for old in earlier:
            old.ended = time.time()

    # --- the set-up -----------------------------------------------------------------------------

    def set_up(self):
        for folder in ("ops", "vault", "ledger/runs"):
            (self._shared / folder).mkdir(parents=True)
        for name in ("mails", "report"):
            self._cluster.up.write(f"{SHARED}/ledger/{name}", "", 0o666)
        self._provision(self._cluster)
        self._cluster.form(WORKER)
        for command in self._foundations:
            self._run(command)
        for name in self._releases:
            with self._new_release(name, "1"):
                self._apply(name)

    def _provision(self, hosts):
        ufw = "".join(f"ufw allow {port} && " for port in UFW_PORTS) + "ufw --force enable"
        firewalls = {UFW_HOST: f"{ufw} && systemctl enable ufw"}
        each(hosts, lambda x: x.run(firewalls.get(x.name, "systemctl enable --now nftables")))
        images.load(hosts, images.BASE, *([images.POSTGRES] if "shop" in self._releases else []))

    def import_carts(self, count):
        old_carts.write(self._shared / "ops/carts.jsonl", count)
        self._run(f"muster stop cart && muster state import cart {OPS}/carts.jsonl")
        self._run(f"rm {OPS}/carts.jsonl && muster start cart")
        self._records.old_carts = count

    def differing_carts(self):
        self._run(f"muster state export cart >{OPS}/carts.jsonl")
        return old_carts.differing(self._shared / "ops/carts.jsonl", self._records.old_carts)

    # --- actions --------------------------------------------------------------------------------

    def deploy(self, host, name):
        """Two jobs of a CI system deploy the same version at once."""
        with self._new_release(name, str(next(self._numbers))):
            each([host, self._from(host)[1]], lambda job: self._apply(name, *self._from(job)))

    def deploy_sick(self, host, name):
        """The deployment must fail. Then the operator applies the good file again."""
        declarations.write(self._shared / "ops", name, SICK)
        # During a fault, `_run` would repeat a command that has wrongly succeeded.
        command = f"{declarations.apply_command(name, SICK)} && touch {OPS}/accepted"
        output = self._run(command, *self._from(host), code=1)
        assert not (self._shared / "ops/accepted").exists(), "the bad version was accepted"
        assert "rolled back" in output or self.is_disturbed, f"no rollback: {output}"
        declarations.write(self._shared / "ops", name, self._releases[name])
        self._apply(name, *self._from(host))

    def repeat(self, host):
        """Repeat the commands that made the site. That must restart nothing."""
        runs = self._shared / "ledger/runs"
        before = set(runs.iterdir())
        for command in self._foundations:
            self._run(command, *self._from(host))
        for name in self._releases:
            self._apply(name, *self._from(host))
        self._run(f"muster start wiki && muster undrain {host.name}", *self._from(host))
        started = [each.name for each in set(runs.iterdir()) - before]
        assert not started or self.is_disturbed, f"it has started {started}"

    def drain(self, host):
        self._run(f"muster drain {host.name}")
        self._run(f"muster undrain {host.name}")

    def reboot(self, host):
        """Without a drain, as an unattended upgrade of the kernel does."""
        with faults.SHUTDOWN(host):
            pass

    def back_up(self, host):
        output = self._run(f"muster backup {VAULT} --keep 2", *self._from(host))
        path = re.search(rf"^({VAULT}/\S+): complete", output, re.MULTILINE)[1]
        self._run(f"muster backup check {path}")
        self._backup = path, dict(self._releases), host.read(SECRET)

    def restore(self, host, name):
        """Remove a program by mistake, and take it from the last backup."""
        if self._backup is None:
            self.back_up(host)
        path, releases, secret = self._backup
        host.write(f"{VAULT}/secret", secret, 0o600)
        hosts, began = self._from(host), time.time()
        with self._new_release(name, releases[name]):
            self._run(f"muster rm {name} || ! muster ps {name}", *hosts)
            restore = f"muster restore {path} --only {name} --secret-file {VAULT}/secret"
            output = self._run(restore, *hosts)
            if name != PROJECT:  # its data have stayed in the database
                as_of = re.search(r"restored as of ([\d-]+ [\d:]+)", output)[1]
                since = float(host.run(f"date --date='{as_of}' +%s"))  # in the hosts' time zone
                self._records.losses.add(Period(name, since, time.time()))
            self._records.stops.append(Period(name, began, time.time()))
            self._run(f"muster start {name}", *hosts)

    def rotate(self, host):
        """docs/operating/cluster-secret.md"""
        for step in ("add", "use other", "remove other"):
            self._run(f"muster keys {step}", host)
            self._run(f"cp -p {SECRET} {VAULT}/rotated", host)
            for other in self._cluster.without(host):
                self._run(f"cp -p {VAULT}/rotated {SECRET} && sync {SECRET}", other)
            for member in self._cluster:  # a daemon that a fault has killed stays dead
                self._run("systemctl try-reload-or-restart musterd", member)
            self._run("muster keys status", host)

    def replace(self, host):
        """A host dies, and a new one gets its name and address: docs/operating/hosts.md"""
        others = self._cluster.without(host)
        secret = host.read(SECRET)
        host.lose_disks()
        failed = f"muster members --state failed | grep ' {host.name} '"
        self._run(f"for _ in $(seq 60); do {failed} && exit; sleep 1; done; exit 1", *others)
        self._run(f"muster raft remove {host.name}", *others)
        self._run(f"muster forget {host.name}", *others)
        host.boot()
        self._provision([host])
        host.write("/root/secret", secret, 0o600)
        members = " ".join(each.address for each in others)
        self._run(f"muster join {members} {WORKER} --secret-file /root/secret", host)
