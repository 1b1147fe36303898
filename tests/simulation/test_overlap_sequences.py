"""Random sequences of releases, rollbacks, restarts, scaling and faults, with `start-first`.

`OverlapHosts` itself checks that no migration runs twice at once.
"""

from __future__ import annotations

import random

import pytest

from testkit import overlap_site
from testkit.overlap_site import BAD, ROLLBACK, VOLUME

make_site = pytest.fixture(overlap_site.make_site)

BEHAVIOURS = (*BAD, {}, {"worker": "crashes 1"}, {"migrate": "good 10"})


class Sequence:
    """The steps of one seed. Those with an odd seed have faults."""

    def __init__(self, make_site, seed):
        self.rng = random.Random(seed)
        self.replicas = self.rng.choice((0, 2, 3, 3))  # 0: one instance, with a volume
        self.policy = self.rng.choice(("", ROLLBACK))
        self.has_faults = bool(seed % 2)
        self.site = make_site(self.head(), seed)
        self.site.hosts.drain_s = self.rng.choice((0.5, 8.0))
        self.unseen = set()
        self.with_bad_migration = set()
        self.migrated = {"1"}

    def head(self):
        return self.policy + (f"replicas = {self.replicas}" if self.replicas else VOLUME)

    def command(self, tag):
        rng, site = self.rng, self.site
        kind = rng.choice(("apply", "begin", "begin", "begin", "rollback", "restart", "scale"))
        print(tag, kind, self.head())
        if kind == "scale" and self.replicas:
            self.replicas = rng.randint(1, 3)
            site.settings["head"] = self.head()
        if kind in ("rollback", "restart"):
            member = rng.choice(("app", "worker", "migrate"))
            target = ("web", "--yes") if kind == "rollback" else (f"web/{member}",)
            print(target, site.muster(kind, *target).stderr)
        else:
            self.release(tag, rng.choice(BEHAVIOURS), waits=kind == "apply")

    def release(self, tag, behaviours, *, waits):
        print(behaviours)
        if not behaviours.get("migrate", "good").startswith("good"):
            self.with_bad_migration.add(str(tag))
        if "app" in behaviours or str(tag) in self.with_bad_migration:
            self.unseen.add(str(tag))
        if not waits:
            self.site.begin(tag, "", **behaviours)
            return
        done = self.site.apply(tag, **behaviours)
        assert done.code == 0 or behaviours or self.has_faults, done
        if done.code == 0 and not self.has_faults:
            self.assert_serves(tag)

    def disturb(self):
        rng, hosts = self.rng, self.site.hosts
        self.site.run(rng.choice((0.0, rng.uniform(0, 12), rng.uniform(0, 40))))
        if rng.random() < 0.3:
            hosts.elect()
        if self.has_faults and rng.random() < 0.4 and (host := rng.choice(hosts.hosts)).machine:
            off_s = rng.choice((0.0, 2.0, 40.0))
            print(f"{hosts.names[host.node]} is off for {off_s} s")
            if off_s:
                hosts.reboot(host, off_s)
            else:
                hosts.kill_worker(host)

    def audit(self):
        answers, ledger = self.site.observe()
        print(answers, ledger)
        assert self.unseen.isdisjoint(answers)
        assert self.has_faults or None not in answers
        for verb, member, tag in map(str.split, ledger):
            if (verb, member) == ("end", "migrate") and tag not in self.with_bad_migration:
                self.migrated.add(tag)
            if verb == "start" and member in ("app", "worker"):
                assert tag in self.migrated, f"{member} {tag} runs ahead of its migration"

    def assert_serves(self, tag):
        self.site.run(1.0)
        assert set(self.site.hosts.answers[-3:]) == {str(tag)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(30))
def test_no_sequence_shows_a_bad_version_or_leaves_anything_over(make_site, seed):
    sequence = Sequence(make_site, seed)
    site = sequence.site
    for tag in range(2, 9):
        sequence.command(tag)
        sequence.disturb()
        sequence.audit()
    site.run(90.0)
    assert site.hosts.answers[-1] is not None
    assert site.apply(9).code == 0
    sequence.assert_serves(9)
    site.run(15.0)
    sequence.audit()
    each_host = ["app 9", "db 0", "nginx 0", "worker 9"]
    assert site.hosts.containers() == sorted(each_host * (sequence.replicas or 1))
