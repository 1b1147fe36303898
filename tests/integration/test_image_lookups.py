"""One host's answers about images, with a real Podman and a registry on loopback."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from integration.test_containers import CONTAINERS_CONF, STORAGE_CONF
from muster.base.config.schema import WorkerSection
from muster.base.world import TrioClock
from muster.worker.containers import image_documents
from muster.worker.containers.image_checks import check_of_oci_image
from muster.worker.containers.image_lookups import ImageLookups
from muster.worker.containers.podman import Podman
from muster_protocol.programs.images import ImageLookup
from muster_protocol.programs.records import Container, Health, Task
from testkit.file_systems import public_directory
from testkit.registry import UNDATED, serving

pytestmark = [pytest.mark.integration, pytest.mark.root]


async def sleep_briefly(_seconds):
    await trio.sleep(0.01)


class Host:
    """It runs Podman's commands directly, in place of a worker's `Processes`."""

    hold_containers = True

    def __init__(self, directory, registry):
        self.registry = registry
        self.image = f"{registry.name}/shop:latest"
        self.before_command = lambda _argv: None
        environ = {"PATH": os.environ["PATH"]}
        alias = f'[aliases]\n"store" = "{registry.name}/shop"\n'
        for variable, text in {
            "CONTAINERS_CONF": CONTAINERS_CONF.format(directory),
            "CONTAINERS_STORAGE_CONF": STORAGE_CONF.format(directory),
            "CONTAINERS_REGISTRIES_CONF": registry.settings + alias,
        }.items():
            (directory / variable).write_text(text)
            environ[variable] = str(directory / variable)
        self.podman = Podman(self, environ, TrioClock(), used=directory / "used")
        self.reports, self.received = trio.open_memory_channel(10)
        self.lookups = ImageLookups(
            self.podman,
            directory,
            logger=None,
            section=lambda: WorkerSection(images=("*",)),
            report=lambda known: known.images and self.reports.send_nowait(known.images[0][1]),
            clock=SimpleNamespace(sleep=sleep_briefly),
        )

    async def run_short(self, spec, **_):
        self.before_command(spec.argv[1:])
        output = {"capture_stdout": True, "stderr": subprocess.STDOUT}
        done = await trio.run_process(spec.argv, env=spec.environment, check=False, **output)
        return done.returncode, done.stdout.decode().strip()

    async def look_up(self, source, image=""):
        """The first answer to a lookup."""
        async with trio.open_nursery() as self.podman.nursery:
            self.lookups.follow((ImageLookup("app", image or self.image, source, request="1"),))
            answer = await self.received.receive()
            self.lookups.follow(())
        return answer

    async def tagged_release(self):
        inspect = "image", "inspect", "--format", "{{index .Config.Env 0}}", self.image
        return int((await self.podman.demand(*inspect, what="inspect")).rpartition("=")[2])


@pytest.fixture
def host():
    if missing := [name for name in ("podman", "runc", "busybox") if shutil.which(name) is None]:
        pytest.skip(f"needs {' and '.join(missing)}")
    with public_directory() as directory, serving("127.0.0.1") as registry:
        yield Host(Path(directory), registry)


async def test_an_image_without_a_time_of_creation_is_pinned(host):
    digest = host.registry.push("shop:latest", release=UNDATED)
    answer = await host.look_up("registry")
    assert (answer.error, answer.digest) == ("", digest)


async def test_a_stale_tag_is_not_taken_for_a_local_build_after_the_registry_has_cleaned_up(host):
    host.registry.push("shop:latest", release=1)
    first = await host.look_up("registry")
    host.registry.contents.clear()
    assert (await host.look_up("registry")).id == first.id  # the registry has nothing better
    second = host.registry.push("shop:latest", release=2)
    assert (await host.look_up("registry")).digest == second


async def test_a_tag_that_only_the_host_has_runs_without_a_digest(host):
    host.registry.push("shop:latest", release=1, others=())
    await host.podman.pull(host.image)
    host.registry.tags.clear()
    answer = await host.look_up("registry")
    assert (answer.error, answer.digest, len(answer.id)) == ("", "", 64)


async def test_podman_is_asked_about_an_image_only_after_a_change(host, nursery):
    host.registry.push("shop:latest", release=1, others=())
    await host.podman.pull(host.image)
    commands = []
    host.before_command = commands.append
    nursery.start_soon(host.podman.run)

    async def remembered():
        """The first answer that needs no command."""
        while True:
            commands.clear()
            answer = await host.podman.inspect_image(host.image, "{{.Config.Env}}")
            if not commands:
                return answer

    first = await remembered()
    host.registry.push("shop:latest", release=2, others=())
    await host.podman.pull(host.image)
    assert await host.podman.inspect_image(host.image, "{{.Config.Env}}") != first
    await remembered()
    await host.podman.demand("rmi", host.image, what="remove it")
    assert await host.podman.inspect_image(host.image, "{{.Config.Env}}") is None


async def test_the_tag_behind_an_alias_is_put_back(host):
    for release in (1, 2, 3):
        digest = host.registry.push("shop:latest", release=release, others=())
        assert (await host.look_up("pull", "store")).digest == digest
    assert await host.tagged_release() == 1


async def test_a_retry_puts_the_tag_back_although_the_lookup_ends_meanwhile(host):
    host.registry.push("shop:latest", release=1, others=())
    await host.podman.pull(host.image)
    host.registry.tags.clear()
    host.before_command = lambda argv: argv[0] == "tag" and host.lookups.follow(())
    async with trio.open_nursery() as host.podman.nursery:
        host.lookups.follow((ImageLookup("app", host.image, "pull", request="1"),))
        assert "cannot pull" in (await host.received.receive()).error
        host.registry.push("shop:latest", release=2, others=())
    assert await host.tagged_release() == 1


@pytest.mark.parametrize("command", ["pull", "manifest"])
async def test_a_failed_request_never_pins_one_architecture_of_an_index(host, command, monkeypatch):
    monkeypatch.setattr(image_documents, "STORE", "unknown")  # so the registry is asked
    index = host.registry.push("shop:latest", release=1)

    def fail_for_the_index(argv):
        host.registry.is_down = argv[0] == command and argv[-1].endswith(index)

    host.before_command = fail_for_the_index
    assert (await host.look_up("pull")).digest in ("", index)


async def test_pinning_asks_for_no_manifest_beyond_those_of_its_two_pulls(host):
    index = host.registry.push("shop:latest", release=1)
    assert (await host.look_up("registry")).digest == index
    assert sum("/manifests/" in path for path in host.registry.requests) <= 4


@pytest.mark.parametrize("knows_layout", [True, False])
async def test_the_healthcheck_of_an_oci_image_is_found(host, monkeypatch, knows_layout):
    if not knows_layout:
        monkeypatch.setattr(image_documents, "STORE", "images={{.Store.GraphRoot}}/other;")
    host.registry.image_settings = {"Healthcheck": {"Test": ["CMD", "probe"], "Retries": 7}}
    host.registry.push("shop:latest", release=1)
    image = await host.look_up("registry")
    commands = []
    host.before_command = lambda argv: commands.append(argv[0])
    container = Container(image=host.image, digest=image.digest)
    task = Task(container=container, health=Health(from_image=True))
    check = await check_of_oci_image(task, host.lookups)
    assert (check.command, check.failures) == (("probe",), 7)
    assert ("push" not in commands) is knows_layout
