"""Generated command lines give the same arguments under `muster exec` and `podman exec`."""

from __future__ import annotations

import random
import subprocess

import pytest

from integration.test_containers import IMAGE, podman  # noqa: F401 (a fixture)
from integration.test_exec import run
from integration.test_remote import USER
from testkit.daemons import muster
from testkit.exec_lines import ARGUMENTS, random_arguments

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.root]

RANDOM_LINES = 70


def test_a_command_gets_the_same_arguments_as_from_podman(shared_host, request):
    reference = request.getfixturevalue("podman")
    reference("run", "--detach", "--name=box", "--network=none", IMAGE, "sleep", "900")
    request.addfinalizer(lambda: reference("rm", "--force", "--time=0", "box"))
    muster(shared_host, "run", "--name=box", *USER, "--", "sleep", "900")
    rng = random.Random(1)
    for arguments in (*ARGUMENTS, *(random_arguments(rng) for _ in range(RANDOM_LINES))):
        line = [*rng.choice([[], ["-i"]]), "box", "busybox", "printf", "<%s>", "first", *arguments]
        expected = subprocess.check_output(["podman", "exec", *line], stdin=subprocess.DEVNULL)
        assert expected.startswith(b"<first>")
        assert run(shared_host, *line)[:2] == (0, expected), line
