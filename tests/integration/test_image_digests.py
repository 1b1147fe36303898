"""Two hosts with a Podman each, and a registry whose tags move. The containers say which release
they are."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
from pathlib import Path

import pytest

from hostkit.control_groups import delegated
from integration.conftest import fresh_network
from integration.test_containers import CONTAINERS_CONF, STORAGE_CONF, VERSION_2
from integration.test_worker import Worker
from muster.node.commands.local_cluster import LocalCluster, ask, wait_for
from muster_protocol.programs.images import architecture_of
from testkit import daemons
from testkit.file_systems import public_directory
from testkit.image_archives import fake_docker, saved_image
from testkit.registry import busybox_layer, serving

pytestmark = [
    pytest.mark.integration,
    pytest.mark.thorough,
    pytest.mark.root,
    pytest.mark.xdist_group("digests"),
]

TIMEOUT_S = 60.0
SAYS_RELEASE = "trap exit TERM; echo release $RELEASE; sleep 1000 & wait"


class Host:
    def __init__(self, node, directory, registry, stack):
        directory.mkdir()
        self.node = node
        self.env = ["env"]
        for variable, text in {
            "CONTAINERS_CONF": CONTAINERS_CONF.format(directory),
            "CONTAINERS_STORAGE_CONF": STORAGE_CONF.format(directory),
            "CONTAINERS_REGISTRIES_CONF": registry.settings,
        }.items():
            (directory / variable).write_text(text)
            self.env.append(f"{variable}={directory / variable}")
        self.directory = directory
        self.stack = stack
        self.start()

    def start(self):
        self.worker = Worker(self.directory, self.stack.enter_context(delegated()))
        self.worker.config = self.node.config_path
        self.stack.callback(self.worker.close)
        self.worker.start(*self.env, "unshare", "--mount", "sh", "-ec", VERSION_2, "sh")

    def podman(self, *argv, **options):
        return subprocess.check_output([*self.env, "podman", *argv], **options)

    def build(self, tag, release):
        self.podman("import", f"--change=ENV RELEASE={release}", "-", tag, input=busybox_layer())


class Site:
    def __init__(self, registry, hosts):
        self.registry = registry
        self.hosts = hosts

    def muster(self, *argv, code=0):
        return daemons.muster(self.hosts[0].node, *argv, code=code)

    def deploy(self, image, *options, code=0):
        usual = ("--replace", "--name", "app", "--network", "none")
        command = ("--", "sh", "-c", SAYS_RELEASE)
        return self.muster("run", *usual, "--image", image, *options, *command, code=code)

    def started(self, *expected):
        """Check the releases of all starts so far."""

        def releases():
            found = list(map(int, re.findall(r"release (\d+)", self.muster("logs", "app"))))
            return found if len(found) >= len(expected) else None

        assert wait_for(releases, TIMEOUT_S, "a start is missing") == list(expected)

    def digests(self):
        return re.findall(r"sha256:\w{64}|not pinned", self.muster("history", "app"))

    def until_problem(self, text):
        node = self.hosts[0].node
        wait_for(lambda: text in str(ask(node, "status")), TIMEOUT_S, f"the status lacks: {text}")


@pytest.fixture(scope="module")
def running():
    if missing := [name for name in ("podman", "runc", "busybox") if shutil.which(name) is None]:
        pytest.skip(f"needs {' and '.join(missing)}")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(public_directory()))
        registry = stack.enter_context(serving("127.0.0.1"))
        settings = {"worker": {"images": ["*"], "pushed_images": ["own:*"]}}
        cluster = LocalCluster(directory, 2, founders=1, network=fresh_network(), settings=settings)
        stack.enter_context(cluster).start()
        cluster.wait_for_leader()
        hosts = [Host(node, directory / f"{node.name}p", registry, stack) for node in cluster.nodes]

        def has_workers():
            listed = ask(cluster.nodes[0], "programs.list")
            return listed is not None and sum(each.cores > 0 for each in listed.hosts) == 2

        wait_for(has_workers, TIMEOUT_S, "the workers do not report")
        yield Site(registry, hosts)


@pytest.fixture
def site(running):
    yield running
    running.registry.is_down = False
    running.muster("rm", "app")


def test_a_version_keeps_its_image_until_somebody_asks_for_a_new_one(site):
    image = f"{site.registry.name}/shop:latest"
    site.registry.push("shop:latest", release=1)
    site.hosts[1].podman("pull", image)  # this host's tag is stale
    second = site.registry.push("shop:latest", release=2)
    site.deploy(image, "--on", "n1")
    third = site.registry.push("shop:latest", release=3)
    site.deploy(image, "--on", "n2", "--env", "A=b")
    site.started(2, 2)
    for _ in range(2):  # the second one finds nothing new
        site.deploy(image, "--pull")
    site.registry.is_down = True
    assert "cannot pull" in site.deploy(image, "--pull", code=1)
    site.muster("rollback", "app")
    site.muster("restart", "app")
    site.started(2, 2, 3, 2, 2)
    assert site.digests() == [second, second, third]


def test_a_restart_takes_an_image_that_was_pulled_by_hand_but_not_after_its_rollback(site):
    """The name is a short one, and the tag returns to an older release, which has no index."""
    site.registry.push("wiki:latest", release=6)
    site.hosts[0].podman("pull", "wiki")
    first = site.registry.push("wiki:latest", release=7)
    site.deploy("wiki")
    (spare,) = [each for each in site.hosts if each.node.name not in site.muster("where", "app")]
    second = site.registry.push("wiki:latest", release=5, others=())
    spare.podman("pull", "wiki")
    spare.worker.end(signal.SIGTERM)
    spare.start()
    wait_for(lambda: "could run here" in site.muster("explain", "app"), TIMEOUT_S, "no spare")
    for command in ("restart", "rollback", "restart"):
        site.muster(command, "app")
    site.started(7, 5, 7, 7)
    assert site.digests() == [first, second]
    assert b"localhost/wiki" not in site.hosts[0].podman("images")


def test_the_newest_index_is_pinned_and_its_deletion_is_a_problem(site):
    image = f"{site.registry.name}/blog:1"
    first = site.registry.push("blog:1", release=8)
    site.deploy(image, "--on", "n1")
    second = site.registry.push("blog:1", release=8, others=("ppc64le",))
    site.deploy(image, "--on", "n1", "--pull")
    assert site.digests() == [first, second]
    del site.registry.contents[second]
    site.hosts[1].podman("rmi", "--all", "--force")
    site.deploy(image)
    site.until_problem(f"no spare host has its image {image}: n2 cannot pull")


def test_images_that_were_built_on_each_host_run_and_their_difference_is_a_problem(site):
    image = f"{site.registry.name}/own:1"
    site.registry.push("own:1", release=10)  # a namesake
    for release, host in enumerate(site.hosts, start=11):
        host.build(image, release)
    assert "is not pinned" in site.deploy(image, "--on", "n1")
    site.started(11)
    site.deploy(image)
    site.until_problem(f"its image {image} differs between hosts")
    assert site.digests() == ["not pinned"] * 2


def test_a_rollback_runs_the_earlier_build_also_on_a_spare_host_or_says_that_it_is_gone(site):
    for release in (21, 22):
        for host in site.hosts:
            host.build("localhost/built", release)
        site.deploy("localhost/built", "--env", f"BUILD={release}")
    site.muster("rollback", "app")
    first, spare = sorted(site.hosts, key=lambda h: h.node.name not in site.muster("where", "app"))
    site.muster("move", "app", "--to", spare.node.name)
    site.started(21, 22, 21, 21)

    def is_gone():
        first.podman("image", "prune", "--force")  # once its container is removed
        return "is gone" in site.muster("explain", "app")

    wait_for(is_gone, TIMEOUT_S, "the host would run another image")


def test_the_healthcheck_of_an_oci_image_fails_a_deployment(site, monkeypatch):
    settings = {"Healthcheck": {"Test": ["CMD-SHELL", "exit 7"]}}
    monkeypatch.setattr(site.registry, "image_settings", settings)
    site.registry.push("ill:1", release=23)
    options = "--health=image", "--healthy-within=30s"
    assert "exit code 7" in site.deploy(f"{site.registry.name}/ill:1", *options, code=1)


@pytest.fixture
def built(tmp_path, monkeypatch):
    """Gives the client a Docker with a release."""

    def build(release, **fields):
        fields.setdefault("architecture", architecture_of(os.uname().machine))
        layers = [busybox_layer(), bytes(1024 * release)]  # the second is an empty archive
        archive = saved_image(layers, config={"Env": [f"RELEASE={release}"]}, **fields)
        for variable, value in fake_docker(tmp_path, archive).items():
            monkeypatch.setenv(variable, value)

    return build


def test_a_pushed_image_replaces_no_tag_and_returns_after_it_was_pruned(site, built, tmp_path):
    host = site.hosts[0]
    host.build("localhost/own:1", release=9)
    tagged = host.podman("images", "--quiet", "own:1")
    built(1)
    assert site.deploy("own:1", "--push", "--on", "n1").count("sent layer") == 2
    built(2)
    assert site.deploy("own:1", "--push", "--on", "n1").count("sent layer") == 1
    assert host.podman("images", "--quiet", "own:1") == tagged
    host.podman("image", "prune", "--all", "--force")
    site.muster("rollback", "app")
    (tmp_path / "secret").write_text("7\n")
    secret = f"--secret=number={tmp_path}/secret", "--secret-env=RELEASE=number"
    site.deploy("own:1", "--push", "--on", "n2", *secret)
    site.started(1, 2, 1, 7)


def test_a_pushed_image_needs_the_architecture_and_the_consent_of_a_host(site, built):
    built(3, architecture="mips")
    [line] = site.deploy("own:1", "--push", code=2).splitlines()
    assert "own:1 is built for mips, but the hosts are" in line
    built(3)
    assert "not in [worker] pushed_images" in site.deploy("docker.io/library/a", "--push", code=1)
