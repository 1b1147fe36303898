"""An ordinary month of one site with all features: planned work, and faults on top.

`muster hosts` sets up three booted hosts with firewalls. They run the ingress, a managed database,
Wagtail with its worker and its uploads, three other routed stacks, a cron job, a keyed agent with
durable turns and a gigabyte of data, a queue, a model with an artifact, and a pool. A seeded
schedule mixes the actions of an operator with faults, also two at once. After each event, the site
has to recover by itself, and five judges read the records of the clients and the programs. During
planned work, no request may fail.

`--seed` chooses the events and their hosts, and `--events` names the events instead. Where the
programs run is muster's choice, and may differ between runs.
"""

import itertools
import random
import subprocess
import time

import pytest

from acceptance.site import declarations, old_carts, schedule
from acceptance.site.defects import DEFECTS
from acceptance.site.hosts import Hosts
from acceptance.site.trial import Trial
from hostkit.cluster import each

SHORT_EVENTS = "deploy:cms,switchover,power,restore,sick+partition,daemons"
SOAK_S = 30 * 60
LIBRARY = "/srv/shop/files/library"
FILES_PER_FOLDER = 1000


def seeded_events(seed):
    deadline = time.monotonic() + SOAK_S
    events = schedule.events(random.Random(seed))
    yield from itertools.takewhile(lambda _: time.monotonic() < deadline, events)


@pytest.fixture
def events(lab, pytestconfig):
    if chosen := pytestconfig.option.events:
        return schedule.parse(chosen)
    return lab.size(schedule.parse(SHORT_EVENTS), seeded_events(pytestconfig.option.seed))


def write_library(top, files):
    chance = random.Random(files)
    for number in range(files):
        folder = top / str(number // FILES_PER_FOLDER)
        folder.mkdir(parents=True, exist_ok=True)
        (folder / str(number)).write_bytes(chance.randbytes(int(chance.expovariate(1 / 700))))


@pytest.mark.timeout(2 * 3600)  # on slow cores, the short form alone takes almost half an hour
def test_the_site_recovers_from_each_event_and_no_judge_objects(lab, events):
    hosts = Hosts(lab, is_bare=lab.is_soak)
    cluster = hosts.cluster
    with Trial(lab, hosts) as trial:
        trial.operator.import_carts(lab.size(8, 1024) * old_carts.PER_MIB)
        for top in (lab.work / "library", trial.host_of("shop").path(LIBRARY)):
            write_library(top, lab.size(2000, 150_000))
        cluster.run("muster data sync shop --timeout 400")
        trial.visit()

        for event in events:
            trial.happen(event)  # it goes on after an objection, because the set-up is long
        trial.finish()

        assert not trial.objections
        assert trial.operator.differing_carts() == []
        diff = ["diff", "-rq", lab.work / "library", trial.host_of("shop").path(LIBRARY)]
        subprocess.run(diff, check=True)


@pytest.mark.soak
@pytest.mark.parametrize("judge", DEFECTS)
def test_a_judge_objects_to_its_planted_defect(lab, monkeypatch, judge):
    # A sick version of a small program has to outlast the 30 s that the status may take.
    monkeypatch.setattr(declarations, "HEALTHY_WITHIN_S", 45)
    defect = DEFECTS[judge]
    hosts = Hosts(lab, is_bare=False)
    each(hosts.cluster, defect.plant)
    with Trial(lab, hosts, [defect.program]) as trial:
        trial.visit()
        for event in schedule.parse(defect.events):
            trial.happen(event)
        assert judge in trial.objections
