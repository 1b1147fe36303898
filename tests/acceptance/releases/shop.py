"""The project in `source` on three booted hosts, with its visitors and its judges."""

import contextlib
import json
import shutil
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gunicorn
import h11
import wsproto

from acceptance.project.hosts import INGRESS, cluster_and_laptop
from acceptance.project.source import make_python_image
from hostkit import images
from hostkit.ledger import Ledger, Period, overlapping, repeated
from hostkit.systems import FULL
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until

SYSTEM = FULL.having("nginx", "gunicorn", "python3-django")
DIRECTORY = "/root/shop"
NAMES = ("direct.test", "nginx.test")
MEMBERS = ["db", "migrate", "nginx", "web", "worker"]
VISITORS = [f"{method} {name}" for name in NAMES for method in ("GET", "POST")]
INTERVAL_S = 0.13
"""Four visitors with this pause send a little more than 20 requests a second."""

START_FIRST = {"start-first": True, "health": "http://127.0.0.1:8000/up"}

WORKER_CHECK = {"test": ["CMD", "python3", "-c", "open('/worker-ready')"], "interval": "2s"}
"""Without a check, a worker counts as up after 5 s. On a busy machine, it still imports Django."""

NGINX_IMAGE = r"""set -e
mkdir -p /srv/nginx && cd /srv/nginx && mkdir -p run var/lib/nginx var/log/nginx
tar -ch /usr/sbin/nginx /etc/passwd /etc/group $(ldd /usr/sbin/nginx | grep -o '/[^ ]*') | tar -x
tar -c . | podman import --quiet --change 'ENV PATH=/usr/sbin' - localhost/nginx:1
"""
MIGRATION = """\
from django.db import migrations, models
from shop.probes import migrating

class Migration(migrations.Migration):
    dependencies = [("shop", "m{previous}")]
    operations = [
        migrations.RunPython(migrating),
        migrations.AddField("order", "added_{release}", models.IntegerField(null=True)),
    ]
"""
INVENTORY = (
    "podman ps --all --external --format container; nft list tables;"
    "podman network ls --format 'network {{.Name}}' | cut -d- -f1;"  # the rest has the epoch
    r"find /run/netns -type f -printf 'namespace\n' 2>/dev/null || true"
)


class Shop:
    """`web`: the options of that service under `x-muster`."""

    file = "compose.yaml"

    def __init__(self, lab, web, package=True):
        self.lab, self.web, self.release = lab, web, 0
        self.cluster, self.laptop = cluster_and_laptop(lab, SYSTEM, package)
        self._writes, self._announced = Ledger(), set()
        self._pool = lab.enter_context(ThreadPoolExecutor())
        for folder in ("runs", "reached", "held"):
            (lab.shared / folder).mkdir()
        self.cluster.run(f"muster ingress enable --address {INGRESS}/24 --internal '*'")
        self._check_out()
        self.deploy(builds=True)
        root = self.cluster.run("muster ingress ca")
        self.sites = {x: Website(INGRESS, name=x, authority=root, timeout_s=150) for x in NAMES}
        for site in self.sites.values():
            with Visitor(lambda _, site=site: site.get("/up")) as visit:
                visit.next_answer()  # the ingress makes the certificate meanwhile
        self.note_inventory()

    def _check_out(self):
        top = self.laptop.path(DIRECTORY)
        shutil.copytree(Path(__file__).with_name("source"), top)
        shutil.copytree(top / "migrations", self.lab.shared / "migrations_0")
        for package in (gunicorn, h11, wsproto):  # Debian's gunicorn abandons idle connections
            shutil.copytree(package.__path__[0], top / "packages" / package.__name__)
        images.load([self.laptop], images.POSTGRES)
        # Python loads this library when it exits while a thread runs.
        self.laptop.run("mkdir /srv/base && tar -ch /lib/*/libgcc_s.so.1 | tar -xC /srv/base")
        django = ("django", "asgiref", "sqlparse", "pytz", "psycopg2")
        make_python_image(self.laptop, "localhost/django:3", django)
        self.laptop.run(NGINX_IMAGE)

    # --- the developer --------------------------------------------------------------------------

    def begin(self, defect="", *, builds=False, **group):
        """Write the next release, and start its command. Returns the future of `Host.attempt`.
        `builds`: it has a new image. `group`: options under the top-level `x-muster`."""
        previous, self.release = self.release, self.release + 1
        folder = self.lab.shared / f"migrations_{self.release}"
        shutil.copytree(folder.with_name(f"migrations_{previous}"), folder)
        migration = MIGRATION.format(previous=previous, release=self.release)
        (folder / f"m{self.release}.py").write_text(migration)
        services = {"web": {"x-muster": self.web}}
        if defect == "failing-worker":
            services["worker"] = {"healthcheck": WORKER_CHECK}
        options = {"services": services, "x-muster": group}
        self.laptop.write(f"{DIRECTORY}/options.yaml", json.dumps(options))
        variables = f"RELEASE={self.release}\nDEFECT={defect}\nDATABASE={self.laptop.address}\n"
        self.laptop.write(f"{DIRECTORY}/.env", variables)
        self.laptop.write(f"{DIRECTORY}/shop/build.txt", str(self.release))
        apply = f"muster apply {self.file} options.yaml --yes {'--build' * builds}"
        command = f". /root/login; cd {DIRECTORY}; echo $$ >/root/apply.pid; exec {apply}"
        return self._pool.submit(self.laptop.attempt, command)

    def deploy(self, defect="", code=0, **options):
        ended_with, output = self.begin(defect, **options).result()
        assert ended_with == code, output
        return output

    @contextlib.contextmanager
    def holding(self, step, release):
        file = self.lab.shared / f"held/{step}-{release}"
        file.touch()
        try:
            yield
        finally:
            file.unlink()

    def await_step(self, step, release, command):
        file = self.lab.shared / f"reached/{step}-{release}"
        until(lambda: file.exists() or command.done(), f"the release does not reach {step}")
        assert file.exists(), command.result()

    def program(self):
        return next(x for x in self.cluster.json("muster ps")["programs"] if x["name"] == "shop")

    def holder(self):
        return self.cluster.named(self.cluster.run("muster where shop").split()[0])

    # --- the visitors ---------------------------------------------------------------------------

    @contextlib.contextmanager
    def visited(self):
        """Visitors read and write under both names. Yields their ledger."""
        ledger = Ledger()
        with contextlib.ExitStack() as stack:
            for service in VISITORS:
                send = self._sender(*service.split())
                stack.enter_context(Visitor(send, service, ledger, interval_s=INTERVAL_S))
            self.await_answers(ledger)
            yield ledger
            self.await_answers(ledger)
        self._writes += [each for each in ledger if each.service.startswith("POST")]
        self._check_data()

    def _sender(self, method, name):
        def send(token):
            body = token.encode() if method == "POST" else None
            return self.sites[name].request(method, f"/orders/{token}", body).json()

        return send

    def await_answers(self, ledger):
        return [ledger.next_answer(service) for service in VISITORS]

    # --- the judges -----------------------------------------------------------------------------

    def _check_data(self):
        """Each acknowledged write exists once with its upload, unless a failover has announced
        its loss."""
        orders = self.sites[NAMES[0]].get("/export").json()
        assert not repeated(token for token, _ in orders)
        kept = [token for token, upload in orders if upload == token]
        assert not self._writes.lost(kept, self._announced)

    def accept_announced_loss(self, since):
        for event in self.cluster.json("muster events --type program.moved")["events"]:
            move = event["data"]
            if move["name"] == "shop" and move.get("lost_until", 0) > since:
                lost = move["lost_since"], move["lost_until"]
                self._announced |= {Period(service, *lost) for service in VISITORS}

    def runs(self, member, release="*"):
        """The lives of a member's processes, as they have recorded them."""
        files = self.lab.shared.glob(f"runs/{member}-{release}-*")
        return sorted(Period(member, float(x.name.split("-")[2]), x.stat().st_mtime) for x in files)

    def note_inventory(self):
        """A host has these containers, networks and tables while it runs the project."""
        self._inventory = sorted(self.holder().run(INVENTORY).splitlines())

    def _differences(self):
        """Spare hosts may keep the tables that all of a host's containers share."""
        holder, shared = self.holder(), {x for x in self._inventory if x.startswith("table")}
        found = {host: sorted(host.run(INVENTORY).splitlines()) for host in self.cluster}
        return {
            host: lines
            for host, lines in found.items()
            if (
                lines != self._inventory
                if host is holder
                else {*lines} - shared - {"network podman"}
            )
        }

    def settle(self, ledger):
        """Wait for the end of a release, and return the one version that runs in all members."""

        def has_ended():
            program = self.program()
            members = [x for each in program["copies"] for x in each["members"]]
            names = sorted(x["name"] for x in members if x["state"] in ("running", "done"))
            is_whole = names == MEMBERS and len(members) == len(MEMBERS)
            return is_whole and program["verdict"] in ("up", "rolled-back")

        until(has_ended, "the release does not end")
        now = time.time()
        self.cluster.run("muster start shop/report")
        self.await_answers(ledger)
        (release,) = {each.answer["release"] for each in ledger.since(now).acknowledged()}
        for member in ("web", "worker", "report"):

            def alive(release, member=member):
                return [run for run in self.runs(member, release) if run.ended > now]

            until(lambda: alive(release), f"{member} does not run release {release}")
            assert len(alive("*")) == 1, alive("*")
        assert not list(overlapping(self.runs("migrate") + self.runs("worker")))
        try:
            until(lambda: not self._differences(), "something is left over", 60)
        except AssertionError as error:
            error.add_note(f"{self._differences()} instead of {self._inventory}")
            raise
        return release


class ReplicatedShop(Shop):
    """Three replicas without a volume. The laptop runs their database."""

    file = "replicas.yaml"

    def _check_out(self):
        super()._check_out()
        (self.lab.shared / "uploads").mkdir()
        self.laptop.run(f"podman run --detach --network host {images.POSTGRES.name}")
        addresses = ",".join(f"https://{host.address}" for host in self.cluster)
        self.laptop.run(f"echo export MUSTER_ADDRESS={addresses} >>/root/login")

    def host_of(self, slot):
        (instance,) = (each for each in self.program()["copies"] if each["copy"] == slot)
        return self.cluster.named(instance["node"])
