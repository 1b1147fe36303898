"""An earlier release makes a backup under load. After the upgrade, this one restores single
programs from it, and then the whole cluster on new hosts."""

import time

import pytest

from hostkit import packages
from hostkit.booted import SECRET, SHARED
from hostkit.cluster import each
from hostkit.ledger import repeated
from hostkit.systems import MINIMAL
from systemd import earlier, workload
from systemd.admin import ADDRESS, await_healthy
from systemd.earlier import WITH_BACKUP

VAULT = f"{SHARED}/vault"
WRITES = 50
"""Each visitor makes this many before the backup, and as many after it."""

*OLDER, NEWEST = WITH_BACKUP


@pytest.mark.parametrize(
    "release", [*(pytest.param(x, marks=pytest.mark.soak) for x in OLDER), NEWEST]
)
def test_a_restore_has_each_write_from_before_the_backup_and_none_from_after_it(lab, release):
    package, kinds = packages.current(), earlier.kinds_of(release)
    old = earlier.cluster_of(lab, release)
    with workload.visited(kinds, old) as ledger:
        workload.await_writes(ledger, kinds, WRITES)
        before = ledger.acknowledged()
        old.run(f"mkdir {VAULT} && muster backup {VAULT}")
        ended = time.time()
        workload.await_writes(ledger, kinds, WRITES)
    assert ledger.failed() == []

    def assert_is_restored(kind, host):
        if kind == "service":
            workload.await_service()
            assert workload.SERVICE.get("/password/").text == workload.PASSWORD
        kept = workload.kept(kind, host)
        assert before.of(kind).lost(kept) == []
        assert repeated(kept) == []
        assert kept[-1] < ledger.since(ended).of(kind)[0].token

    for host in old:
        with earlier.changing_package(host):
            host.install(package)
    earlier.await_newest_version(old[0])
    each(old, earlier.restart_worker)
    old.run(f"muster backup check {VAULT}")
    for name, kind in workload.KINDS.items():
        old.run(f"muster rm {name} && muster restore {VAULT} --only {name} && muster start {name}")
        assert_is_restored(kind, old[0])

    secret = old[0].read(SECRET)
    each(old, lambda host: host.cut_power())
    first, *others = new = lab.booted(system=MINIMAL)
    for host in new:
        host.write("/root/secret", secret, 0o600)
        host.configure("worker", addresses=[f"{ADDRESS}/24"], data=["/srv"])
        workload.write_programs(host)
    first.run(f"muster restore {VAULT} --secret-file /root/secret")
    for host in others:
        host.run(f"muster join {first.address} </root/secret")
    new.run_everywhere("systemctl enable --now muster-worker")
    first.run(f"muster restore {VAULT} --yes")
    workload.start_gateway(first)
    for kind in kinds:
        assert_is_restored(kind, first)
    await_healthy(first, voters=3)
