"""A compose project is deployed and released by one command, without a registry.

A laptop deploys Django with PostgreSQL, a migration and a nightly dump to three booted hosts. A
customer outside the hosts places orders meanwhile, and knows only what the site answers.
"""

import contextlib
import re

import pytest

from acceptance.project import source
from acceptance.project.hosts import INGRESS, WORKER, cluster_and_laptop
from hostkit import faults
from hostkit.booted import SECRET
from hostkit.cluster import each
from hostkit.ledger import Ledger
from hostkit.systems import FULL
from hostkit.visitor import Visitor, Website
from hostkit.waiting import until
from muster_protocol.limits import BLOB_RESERVE_BYTES

APPLY = "muster apply compose.yaml --build --yes"
VIDEO_BYTES = 60 * 2**20
"""A new file of this size makes an upload long enough to be hit."""

INTERRUPTED = f"""
sent() {{ cat /sys/class/net/eth0/statistics/tx_bytes; }}
limit=$(($(sent) + {VIDEO_BYTES // 10}))
env --default-signal=INT {APPLY} &
while [ $(sent) -lt $limit ] && kill -0 $!; do sleep 0.02; done
kill -$SIGNAL $!; wait $!
"""
FLIP = """python3 -c '
import sys
with open(sys.argv[1], "r+b") as file:
    byte = file.read(100_000)[-1]
    file.seek(-1, 1)
    file.write(bytes([byte ^ 1]))'"""


class Project:
    """The deployed project, and all orders that its site has confirmed."""

    def __init__(self, lab):
        system = FULL.having("nginx", "gunicorn", "python3-django")
        self.cluster, self.laptop = cluster_and_laptop(lab, system)
        self.release = 1
        self._lab = lab
        self._orders = Ledger()
        self.cluster.run(f"muster ingress enable --address {INGRESS}/24 --internal '*'")
        source.create(self.laptop)
        source.write_release(self.laptop, self.release)
        self.run(APPLY)
        root = self.cluster.run("muster ingress ca")
        self._site = Website(INGRESS, name="orders.test", authority=root, timeout_s=300)
        self.await_site()

    def run(self, command, code=0):
        return self.laptop.run(f". /root/login; cd {source.DIRECTORY}; {command}", code=code)

    def holder(self):
        return self.cluster.named(self.cluster.run("muster where orders").split()[0])

    def await_site(self):
        with Visitor(lambda _: self._site.get("/orders/")) as ledger:
            ledger.next_answer()
        self._check_orders()

    def _check_orders(self):
        assert not self._orders.lost(self._site.get("/orders/").json()["tokens"] or [])

    @contextlib.contextmanager
    def serving(self, *releases, may_restart=False):
        """No request fails during the block, exactly these releases answer, and no order is lost.
        `may_restart`: the database may."""
        with Visitor(lambda x: self._site.post(f"/orders/{x}").json(), interval_s=0.25) as visit:
            visit.next_answer()
            yield
            visit.next_answer()
        self._orders += visit
        self._check_orders()
        assert not visit.failed()
        assert tuple(dict.fromkeys(each.answer["release"] for each in visit)) == releases
        assert may_restart or len({each.answer["started"] for each in visit}) == 1
        self._lab.report(visit.summary())

    def release_next(self, *, with_rollback=False):
        self.release += 1
        source.write_release(self.laptop, self.release)
        with self.serving(self.release - 1, self.release, may_restart=with_rollback):
            output = self.run(f"{'ON_FAILURE=rollback' * with_rollback} {APPLY}")
        assert output.count("sent layer") == 1, output


@pytest.fixture(scope="module")
def project(shared_lab):
    return Project(shared_lab)


def test_the_same_command_changes_nothing(project):
    with project.serving(project.release):
        output = project.run(APPLY.removesuffix(" --yes"))  # any change would end with code 2
    assert ": sent " not in output


def test_a_release_migrates_the_running_database(project):
    project.release_next()


def test_the_nightly_dump_runs(project):
    project.run("muster start orders/dump")
    holder, dump = project.holder(), "/srv/orders/dumps/orders.sql"
    until(lambda: holder.succeeds(f"grep 'COPY public.orders' {dump}"), "there is no dump")


def test_a_failed_upload_says_why_and_harms_neither_the_site_nor_the_next_release(project):
    def fails(command, reason, code=1):
        output = project.run(command, code)
        assert len(re.findall(f".*{reason}.*", output)) == 1, output
        assert "Traceback" not in output

    source.write_release(project.laptop, project.release + 1)
    project.run(f"head -c {VIDEO_BYTES} /dev/urandom >shop/video")
    flip = f"{FLIP} /var/lib/containers/storage/overlay/*/diff/app/shop/video"
    with project.serving(project.release):
        fails(f"SIGNAL=KILL; {INTERRUPTED}", "Killed", code=137)
        fails(f"SIGNAL=INT; {INTERRUPTED}", "interrupted", code=130)
        for host in project.cluster:
            host.disk.fill(leave_bytes=BLOB_RESERVE_BYTES + VIDEO_BYTES // 2)
        fails(APPLY, "does not fit")
        for host in project.cluster:
            host.disk.free()
        project.laptop.run(flip)
        fails(APPLY, "cannot read the local image")
        project.laptop.run(flip)
    project.release_next(with_rollback=True)


@pytest.mark.soak  # it waits out the deadline for health; `test_page.py` has such a rollback, too
def test_a_bad_release_is_rolled_back_with_its_data(project):
    source.write_release(project.laptop, project.release + 1, is_bad=True)
    with project.serving(project.release, may_restart=True):
        output = project.run(f"ON_FAILURE=rollback {APPLY}", code=1)
    assert "rolled back" in output


def test_without_the_laptop_it_survives_pruning_and_a_failover(project):
    cluster, holder = project.cluster, project.holder()
    spares = cluster.without(holder)
    project.laptop.power_off()

    running = holder.run("podman ps --format {{.ImageID}}").split()
    has_all = " && ".join(f"podman image exists {image}" for image in running)
    until(lambda: all(host.succeeds(has_all) for host in spares), "a spare host lacks an image")
    assert not "".join(spares.run_everywhere("podman image prune --force")).strip()

    # After `--all`, a spare host loads the images again, although its own replica is damaged.
    layer = holder.run(f"podman inspect -f '{{{{index .RootFS.Layers 0}}}}' {running[0]}")
    find = f"find /var/lib/muster -name '*{layer.strip().removeprefix('sha256:')}*'"
    spare = next(host for host in spares if host.run(find))
    spare.run(f"{FLIP} $({find}) && podman image prune --all --force")
    until(lambda: spare.succeeds(has_all), "the images do not return")

    holder.run("muster data sync orders")  # a volume is replicated asynchronously
    with faults.POWER_CUT(holder):
        project.await_site()
        with project.serving(project.release):
            pass


@pytest.mark.soak  # `test_restore.py` restores a stack, too
def test_a_backup_brings_it_to_new_hosts_with_its_images(project):
    cluster = project.cluster
    cluster.await_healthy()
    cluster.run("muster data sync orders")
    with faults.POWER_CUT(project.holder()):
        project.await_site()
        cluster.run("muster data sync orders")
        cluster.run(f"muster backup /shared/vault && cp -p {SECRET} /shared/secret")
    each(cluster, lambda host: host.lose_disks())
    each(cluster, lambda host: host.boot())
    options = f"{WORKER} --secret-file /shared/secret"
    cluster.run(f"muster restore /shared/vault {options}")
    for host in cluster[1:]:
        host.run(f"muster join {cluster.up.address} {options}")
    cluster.run("muster restore /shared/vault --yes")
    project.await_site()
    with project.serving(project.release):
        pass
