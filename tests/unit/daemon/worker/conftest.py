"""Commands that this process supervises, by both methods that the worker has."""

from __future__ import annotations

import os
import pwd
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from hostkit.control_groups import delegated
from muster.base.world import BootClock
from muster.worker.host.cgroups import GUARD, Cgroups
from muster.worker.host.host_command import Account, Accounts, ProcessSpec
from muster.worker.host.process_tags import ProcessTags
from muster.worker.host.processes import Processes

ME = pwd.getpwuid(os.geteuid()).pw_name


@pytest.fixture
def cgroups(tmp_path: Path) -> Iterator[Cgroups]:
    """The groups of a worker. This process goes there, and back at the end."""
    with delegated() as group:
        line = next(x for x in Path("/proc/self/cgroup").read_text().splitlines() if x[:3] == "0::")
        before = Path(f"{group.parent}{line[3:]}")
        yield Cgroups(group, ProcessTags(tmp_path / "marks", BootClock()))
        (before / "cgroup.procs").write_text(str(os.getpid()))
        (group / GUARD).rmdir()
        assert [path for path in group.iterdir() if path.is_dir()] == []


@pytest.fixture(params=["subreaper", "cgroup"])
def processes(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Processes]:
    groups = request.getfixturevalue("cgroups") if request.param == "cgroup" else None
    lock = os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC)
    yield Processes(clock=BootClock(), lock=lock, cgroups=groups)
    os.close(lock)


@pytest.fixture
def account() -> Account:
    return Accounts([ME]).find("")


@pytest.fixture
def shell(account: Account) -> Callable[[str], ProcessSpec]:
    """Makes a command of shell text."""

    def make(text: str) -> ProcessSpec:
        environment = {"PATH": os.environ["PATH"]}
        argv = ("/bin/sh", "-c", text)
        return ProcessSpec(
            name="test", argv=argv, account=account, environment=environment, directory="/"
        )

    return make
