"""A test cluster leaves no mount and no loop device of a btrfs volume behind."""

import subprocess
import sys
from pathlib import Path

import pytest

from muster.base.mounts import mounts
from muster.node.commands.dev_control import Request
from muster.node.commands.dev_hosts import Hosts
from muster.node.commands.local_cluster import wait_for
from muster.volumes.btrfs.image import why_no_image
from muster.volumes.btrfs.tools import run

pytestmark = pytest.mark.slow


def in_use(directory: Path) -> list[str]:
    images = run("losetup", "--list", "--output", "BACK-FILE").decode().splitlines()
    paths = [*images, *(each.path for each in mounts())]
    return [path for path in paths if Path(path).is_relative_to(directory)]


@pytest.mark.parametrize("verb", ["kill", "stop"])
def test_dev_releases_the_images_of_a_killed_worker(lone_node, verb):
    if reason := why_no_image(lone_node.data_below, 2**28):
        pytest.skip(reason)
    lone_node.start_worker()
    muster = Path(sys.executable).with_name("muster"), "--socket", lone_node.socket
    volume = "--data", "/app", "--data-engine", "btrfs", "--data-size", "256M"
    program = "sh", "-c", "cd $MUSTER_DATA; touch started; exec sleep 600"
    subprocess.run([*muster, "run", "--name", "app", *volume, "--", *program], check=True)
    wait_for((lone_node.data_below / "app/started").exists, 60, "the program does not start")
    lone_node.worker.kill()
    lone_node.worker.wait()
    assert len(in_use(lone_node.directory)) == 3

    Hosts(lone_node.cluster).handle(Request(verb, ("n1",) if verb == "kill" else ()))
    wait_for(lambda: not in_use(lone_node.directory), 30, "the image is not released")
