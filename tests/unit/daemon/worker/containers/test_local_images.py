"""Which build a host runs, given the lookups of a real leader."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest

from muster.worker.containers.local_images import LocalImages
from muster.worker.containers.options import image_of
from muster.worker.instances import CannotStart
from muster_protocol.programs.images import HostImage
from muster_protocol.programs.records import Container, Program, Task
from testkit.program_cluster import ProgramsDaemon

TAG = "localhost/shop"
TASK = Task(container=Container(image=TAG))


class Site:
    """A cluster, and the images of one of its hosts."""

    def __init__(self, path):
        self.path = path
        self.daemon = ProgramsDaemon()
        self.daemon.cluster.look_up = self.look_up
        self.lookups = {}
        self.images = {}
        self.reboot()

    def look_up(self, _host, lookup):
        if lookup.use and lookup.image == TAG:
            self.newest = lookup
            self.lookups[lookup] = None

    async def inspect(self, name):
        return self.images.get(name, HostImage())

    def reboot(self):
        self.local = LocalImages(self.path, self.inspect, Mock())

    def build(self, name):
        self.images[TAG] = self.images[name] = HostImage(name, created=2**40)

    async def ask(self, verb, **params):
        await self.daemon.ask(f"programs.{verb}", name="shop", **params)
        self.daemon.run(10.0)

    async def deploy(self, *command, **fields):
        program = Program(task=Task(command=command, container=TASK.container), **fields)
        await self.ask("put", program=program, replace=True)

    async def runs(self):
        """The image that the host would start, after it has caught up with the leader."""
        for lookup in (*self.lookups, self.newest):
            self.local.follow([lookup])
            await self.local.of_tag("shop", TAG, await self.inspect(TAG))
        self.lookups.clear()
        task = await self.local.resolved("shop", self.newest.use.version, TASK)
        return self.images[image_of(task.container)].id


@pytest.fixture
async def site(tmp_path):
    """Version 1 is healthy, and a bad build has taken its tag."""
    made = Site(tmp_path / "images")
    made.build("good")
    await made.deploy()
    assert await made.runs() == "good"
    made.build("bad")
    return made


@pytest.mark.parametrize("was_away", [False, True])
async def test_a_rollback_holds_the_good_image_until_a_restart_finds_a_new_one(site, was_away):
    await site.deploy("exit", "1", "1", on_failure="rollback")
    if was_away:
        site.lookups.clear()
    assert await site.runs() == "good"
    site.reboot()
    await site.ask("restart")
    await site.deploy(replicas=2)
    assert await site.runs() == "good"
    site.build("fixed")
    assert await site.runs() == "good"
    await site.ask("restart")
    assert await site.runs() == "fixed"


@pytest.mark.parametrize("was_noted", [True, False])
async def test_a_host_says_that_the_good_image_is_gone(site, was_noted):
    del site.images["good"]
    if not was_noted:
        site.path.unlink()
        site.reboot()
    await site.deploy("exit", "1", "1", on_failure="rollback")
    with pytest.raises(CannotStart, match=r"had as localhost/shop.* is gone"):
        await site.runs()


async def test_a_version_that_has_started_with_a_later_build_returns_to_that(site):
    site.build("later")
    await site.local.note_start("shop", site.newest.use.version, TAG)
    site.build("bad")
    await site.deploy("exit", "1", "1", on_failure="rollback")
    assert await site.runs() == "later"


async def test_a_new_program_of_the_same_name_runs_by_the_tag(site):
    await site.deploy("second")
    await site.ask("remove")
    await site.deploy()
    assert await site.runs() == "bad"


async def test_a_member_that_kept_running_returns_to_the_image_that_it_ran(site):
    for build, shop, other in ("a", "1", "1"), ("b", "1", "2"), ("c", "2", "2"):
        site.build(build)
        members = Task(command=(shop,), container=TASK.container), Task(command=("side", other))
        await site.ask("put", program=Program(task=Task(members=members)), replace=True)
        assert await site.runs() == build
    await site.ask("rollback", to=3)
    assert await site.runs() == "a"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_each_version_keeps_its_build_through_random_rollbacks(site, seed):
    rng = random.Random(seed)
    builds = {1: "good"}
    current = 1
    for step in range(8):
        if rng.random() < 0.7:
            site.build(f"build{step}")
        if rng.random() < 0.3:
            site.reboot()
        if len(builds) < rng.randint(2, 5):
            current = len(builds) + 1
            builds[current] = site.images[TAG].id
            await site.deploy(f"command{step}")
        else:
            current = rng.choice([each for each in builds if each != current])
            await site.ask("rollback", to=current)
        assert await site.runs() == builds[current]
