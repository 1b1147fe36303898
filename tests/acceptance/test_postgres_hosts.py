"""A database comes to new hosts: for the first time, in place of a dead one, or from a backup. The
clients and their judge are those of test_postgres.py."""

import math
import tomllib

import pytest

from acceptance.postgres.database import ADDRESS, CREATE, WORKER, Database, boot_hosts
from acceptance.postgres.ledger import TABLE
from hostkit.booted import SHARED
from hostkit.cluster import each
from hostkit.waiting import until

PATRONIS = ["debian", pytest.param("newest", marks=pytest.mark.soak)]
MB_PER_SCALE = 15
"""pgbench's tables grow by this much with each step of its scale."""


@pytest.fixture(scope="module", params=PATRONIS)
def database(shared_lab, request):
    with Database(shared_lab, request.param) as made:
        yield made


@pytest.mark.parametrize("patroni", PATRONIS)
def test_six_steps_lead_to_the_first_query(lab, patroni):
    """The first step is `apt-get install patroni postgresql`, which starts a server."""
    cluster = boot_hosts(lab, 3, patroni)
    cluster.run_everywhere("systemctl enable --now postgresql")
    cluster.form("--worker")

    assert cluster.run(CREATE, code=1).count('"postgres" to users') == len(cluster)
    for host in cluster:
        users = tomllib.loads(host.read(host.config))["worker"]["users"]
        host.configure("worker", users=[*users, "postgres"], addresses=[f"{ADDRESS}/24"])
        host.run("systemctl reload muster-worker")

    assert cluster.run(CREATE, code=1).count("port 5432 is in use") == len(cluster)
    assert "online" in cluster.run("pg_lsclusters"), "Debian's own server was stopped"
    cluster.run_everywhere("systemctl disable --now postgresql")

    query = f'psql "$(cat $MUSTER_SECRETS/database-url)" -c "{TABLE}"'
    cluster.run(CREATE)
    cluster.run("muster postgres add db shop --for web")
    cluster.run(f"muster run --name web -- sh -c '{query} && exec sleep 1d'")
    until(lambda: "CREATE TABLE" in cluster.run("muster logs web"), "there was no query")


def join(cluster, host):
    host.run(f"echo {cluster.secret} | muster join {cluster.up.address} {WORKER}")


def test_a_new_host_replaces_a_dead_primary(database, shared_lab):
    cluster = database.cluster
    dead, *_ = database.judge()
    dead.cut_power()
    (new,) = boot_hosts(shared_lab, 1, database.patroni)
    join(cluster, new)
    cluster[:] = [*cluster.without(dead), new]
    database.clients.write_to(new.address)
    database.await_commit()
    cluster.run(f"muster postgres replace db {dead.name} {new.name}")
    database.judge()


def test_a_backup_under_load_restores_each_earlier_commit_on_new_hosts(database, shared_lab):
    cluster, backup = database.cluster, f"{SHARED}/backup-{database.patroni}"
    primary, other, _ = database.judge()
    # The size does not concern Patroni, and the large one needs 23 GB of disk.
    size_mb = shared_lab.size(50, 2000) if database.patroni == "debian" else 50
    primary.run(f"{database.pgbench()} -q -i -I dtGp -s {math.ceil(size_mb / MB_PER_SCALE)}")
    primary.run(f"systemd-run --unit=load {database.pgbench()} -n -c 2 -R 100 -T 900")
    before = database.ledger.acknowledged()
    other.run(f"muster backup {backup}")
    primary.run("systemctl is-active load")

    database.clients.close()
    old = list(cluster)
    each(old, lambda host: host.lose_disks())
    cluster[:] = first, *others = boot_hosts(shared_lab, 3, database.patroni)
    first.write("/root/secret", cluster.secret, 0o600)
    first.run(f"muster restore {backup} --secret-file /root/secret {WORKER}")
    for host in others:
        join(cluster, host)
    pairs = zip(old, cluster, strict=True)
    renames = " ".join(f"--rename {gone.name}={new.name}" for gone, new in pairs)
    first.run(f"muster restore {backup} --yes {renames}")

    database.ledger[:] = before
    database.clients.write_to(ADDRESS, *(host.address for host in cluster))
    primary, *_ = database.judge()
    slot = database.servers()[primary.name]["instance"]
    amcheck = "pg_amcheck --all --install-missing --heapallindexed"
    cluster.run(f"muster exec db --instance {slot} -- {amcheck}")
