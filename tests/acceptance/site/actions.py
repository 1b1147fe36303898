"""The operator runs the site with the commands of the manual."""

import contextlib
import itertools
import math
import re
import time
from concurrent.futures import ThreadPoolExecutor

from acceptance.site import cms, declarations, old_carts
from acceptance.site.declarations import OPS, SICK
from acceptance.site.hosts import INGRESS
from acceptance.site.records import Release
from hostkit import faults
from hostkit.booted import SECRET, SHARED
from hostkit.cluster import each
from hostkit.host import COMMAND_TIMEOUT_S, LOG
from hostkit.ledger import Period
from hostkit.waiting import Failed, until

VAULT = f"{SHARED}/vault"
ENABLE_INGRESS = f"muster ingress enable --address {INGRESS}/24 --internal '*' --everywhere"
ADD_DATABASE = f"muster postgres add db {cms.NAME} --for {cms.NAME}"
CREATE_DATABASE = ("muster postgres create db --proxy", ADD_DATABASE)
ARCHIVE = f"{SHARED}/archive"
RETRY_INTERVAL_S = 3.0

BRING_BACK = f"""set -e
muster exec db -- bash -o pipefail -c 'psql cms_then -c "COPY (TABLE {cms.TABLE}) TO STDOUT" |
  psql cms -1 -c "CREATE TABLE then_ (LIKE {cms.TABLE})" -c "COPY then_ FROM STDIN"'
muster postgres psql db -- cms -c 'INSERT INTO {cms.TABLE} OVERRIDING SYSTEM VALUE
  SELECT * FROM then_ ON CONFLICT DO NOTHING; DROP TABLE then_'
muster postgres psql db -- -c 'DROP DATABASE cms_then'
"""
"""docs/programs/postgresql.md"""


class Operator:
    """An action takes the host to act on, and perhaps a program."""

    def __init__(self, hosts, shared, records, programs):
        self.is_disturbed = False
        """Whether a fault accompanies the present action. Only then may a command fail."""
        self._hosts = hosts
        self._cluster = hosts.cluster
        self._shared = shared
        self._records = records
        self._releases = dict.fromkeys([*programs, "report"], "1")
        self._foundations = [ENABLE_INGRESS, *(CREATE_DATABASE if cms.NAME in programs else ())]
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

    def _apply(self, name, *hosts, then="true", code=0):
        """Only the laptop can build the image of `cms`."""
        command = f"{declarations.apply_command(name)} && {then}"
        return self._run(command, *([self._hosts.laptop] if name == cms.NAME else hosts), code=code)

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
        for name in ("mails", "report", "payments"):
            self._cluster.up.write(f"{SHARED}/ledger/{name}", "", 0o666)
        with ThreadPoolExecutor() as pool:
            hosts = pool.submit(self._hosts.set_up)
            if cms.NAME in self._releases:
                cms.make_base_image(self._hosts.laptop.host)
            hosts.result()
        for command in self._foundations:
            self._run(command)
        others = [name for name in self._releases if name != cms.NAME]
        each([others, self._releases.keys() & {cms.NAME}], self._deploy_first)

    def _deploy_first(self, names):
        for name in names:
            with self._new_release(name, "1"):
                self._apply(name)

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
        output = self._apply(name, *self._from(host), then=f"touch {OPS}/accepted", code=1)
        assert not (self._shared / "ops/accepted").exists(), "the bad version was accepted"
        assert "rolled back" in output or self.is_disturbed, f"no rollback: {output}"
        declarations.write(self._shared / "ops", name, self._releases[name])
        self._apply(name, *self._from(host))

    def change_secret(self, _host, name):
        image, *_ = self._releases[name].split("+")
        with self._new_release(name, f"{image}+{next(self._numbers)}"):
            self._apply(name)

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

    def switch_over(self, host):
        self._run("muster postgres switchover db", *self._from(host))

    def reboot_all(self, _host):
        self._hosts.laptop.run("muster hosts reboot --yes")

    def replace(self, host):
        """A new server takes the place of a living one, which then goes back to its provider."""
        new = self._hosts.rent_another()
        self._hosts.laptop.run(self._hosts.replace_command(host, new))
        self._cluster[self._cluster.index(host)] = new
        host.power_off()

    def restore_table(self, host):
        """Delete the documents by mistake, and take them from the archive."""
        if not host.has(ARCHIVE):
            host.run(f"install -d -m 777 {ARCHIVE}")
            host.run(f"cd {VAULT} && muster postgres archive db --to {ARCHIVE}")
        sql = f"muster postgres psql db -- {cms.NAME} -Atc"
        newest = int(host.run(f"{sql} 'SELECT max(id) FROM {cms.TABLE}'"))
        moment = int(time.time()) + 1
        until(lambda: time.time() > moment + 1, "the time stands still")
        host.run(f"{sql} 'DELETE FROM {cms.TABLE} WHERE id <= {newest}'")
        at = f"$(date --date=@{moment} '+%F %T %z')"
        host.run(f'muster postgres restore db {cms.NAME} --at "{at}" --as cms_then')
        host.run(BRING_BACK)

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
            as_of = re.search(r"restored as of ([\d-]+ [\d:]+)", output)[1]
            since = float(host.run(f"date --date='{as_of}' +%s"))  # in the hosts' time zone
            self._records.losses.add(Period(name, since, time.time()))
            if name == cms.NAME:
                self._run(ADD_DATABASE, *hosts)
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

    def reinstall(self, host):
        """A host dies, and returns with empty disks: docs/operating/hosts.md"""
        host.lose_disks()
        self._hosts.reinstall(host)
        self._run(self._hosts.replace_command(host, host), self._hosts.laptop)
