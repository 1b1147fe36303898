"""Groups of commands with a volume, files, and members that fail."""

from __future__ import annotations

import contextlib
import os
import sys
import tarfile
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from hostkit.control_groups import delegated
from integration.test_worker import WAIT_TIMEOUT_S, Worker
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster.volumes.freeze import frozen
from muster_protocol.programs.exchange import Phase, RunInstance, StopInstance
from muster_protocol.programs.records import ConfigFile, Health, Task
from testkit.daemons import IN_TIME_S, muster
from testkit.engines import needs_btrfs

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

PLAYER = """
import os, sys, time
mine, other, lead = sys.argv[1:]
os.chdir(os.environ["MUSTER_DATA"])
open(other, "a").close()
with open(mine, "ab", buffering=0) as file:
    while True:
        if os.path.getsize(mine) < os.path.getsize(other) + int(lead):
            file.write(b".")
        time.sleep(0.0002)
"""
"""Two of them take turns. So at any moment, the first file is as long as the second, or one
more."""

TOML = f"""
[{{name}}]
data = "/srv/{{name}}"
data-every = "1s"
prefer = "n1"
{{engine}}

[[{{name}}.members]]
name = "ping"
command = ["sh", "-c", "exec {sys.executable} $MUSTER_FILES/player.py a z 1"]
file = ["./player.py"]

[[{{name}}.members]]
name = "pong"
command = ["sh", "-c", "exec {sys.executable} $MUSTER_FILES/player.py z a 0"]
file = ["./player.py"]
"""

BTRFS = 'data-engine = "btrfs"\ndata-size = "512M"'


@pytest.mark.parametrize(
    "engine", ["", pytest.param(BTRFS, marks=needs_btrfs)], ids=["files", "btrfs"]
)
def test_snapshots_show_all_members_at_one_moment_also_after_a_move(
    shared_hosts: LocalCluster, tmp_path: Path, engine: str
) -> None:
    name = "game-btrfs" if engine else "game"
    first = shared_hosts.nodes[0]
    (tmp_path / "player.py").write_text(PLAYER)
    (tmp_path / "game.toml").write_text(TOML.format(name=name, engine=engine))
    muster(first, "apply", "--yes", str(tmp_path / "game.toml"))
    wait_for((first.directory / f"data/srv/{name}/z").exists, IN_TIME_S, "it does not start")
    seen = []
    for number in range(4):
        if number == 2:
            muster(first, "move", name)
        archive = tmp_path / f"{number}.tar"
        muster(first, "data", "export", name, str(archive))
        with tarfile.open(archive) as tar:
            sizes = {Path(each.name).name: each.size for each in tar}
        assert sizes["a"] - sizes["z"] in (0, 1)
        seen.append(sizes["a"])
    assert seen == sorted(set(seen))


@pytest.fixture(params=["keeper", "cgroup"])
def worker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Worker]:
    """A worker that allows volumes. `parents` finds the parents of its groups."""
    with contextlib.ExitStack() as stack:
        group = stack.enter_context(delegated()) if request.param == "cgroup" else None
        made = Worker(tmp_path, group)
        with made.config.open("a") as file:
            file.write(f'data = ["{tmp_path}"]\n')
        made.parents = lambda: list(group.glob("copy-*") if group else tmp_path.glob("group-*"))
        made.start()
        stack.callback(made.close)
        yield made


def shell(name: str, text: str, **fields: object) -> Task:
    return Task(name=name, command=("sh", "-c", text), **fields)


def test_no_member_starts_or_writes_while_its_group_is_frozen(
    worker: Worker, tmp_path: Path
) -> None:
    """The restart of `crash` is due in the middle of the freeze. The worker must not wait for
    it."""
    data = tmp_path / "data"
    members = (
        shell("beat", "while echo >>$MUSTER_DATA/log; do sleep 0.01; done"),
        shell("crash", "echo $$ >>$MUSTER_DATA/starts", restarts_alone=True),
    )
    leader = worker.lead()
    leader.order(RunInstance("shop", "0", 7, 1, Task(members=members, data=str(data))))
    leader.until(lambda renew: any(each.phase is Phase.STARTING for each in renew.states))
    worker.wrote("shop", "[crash: ended with exit code 0; it starts again in 1 s]")
    (parent,) = worker.parents()
    with frozen(parent, tmp_path / "lock") as began:
        before = [path.read_text() for path in sorted(data.iterdir())]
        while time.monotonic() < began + 1.4:
            assert worker.output("shop")
        assert [path.read_text() for path in sorted(data.iterdir())] == before
    starts = data / "starts"
    wait_for(lambda: starts.read_text() != before[1], WAIT_TIMEOUT_S, "it restarts after the thaw")
    leader.order(StopInstance("shop", "0", 7))
    leader.state(7, Phase.ENDED)
    assert worker.parents() == []
    children = psutil.Process(worker.process.pid).children()
    assert not [child for child in children if "muster-sentinel" not in child.cmdline()]


def test_a_command_and_its_check_find_their_files_until_the_end(worker: Worker) -> None:
    files = (
        ConfigFile(path="conf.d/app.conf", content=b"colour = blue\n"),
        ConfigFile(path="check", content=b"#!/bin/sh\nexit 0\n", is_executable=True),
    )
    health = Health(command=("sh", "-c", "$MUSTER_FILES/check"))
    text = "cd $MUSTER_FILES; stat -c %a check conf.d/*; cat conf.d/*; pwd; exec sleep 1000"
    leader = worker.lead()
    leader.order(RunInstance("web", "0", 7, 1, shell("", text, files=files, health=health)))
    leader.state(7, Phase.RUNNING)
    directory = worker.wrote("web", "/")
    assert worker.output("web")[1:4] == ["555", "444", "colour = blue"]
    leader.order(StopInstance("web", "0", 7))
    leader.state(7, Phase.ENDED)
    assert os.listdir(Path(directory).parents[1]) == []

    escaping = (ConfigFile(path="../x", content=b""),)
    leader.order(RunInstance("web", "0", 8, 2, shell("", "true", files=escaping)))
    assert leader.state(8, Phase.ENDED).why == "'../x' cannot be the name of a configuration file"


def test_the_last_lines_of_a_group_are_those_of_the_member_that_failed(worker: Worker) -> None:
    noisy = "trap 'seq 30; exit' TERM; touch $READY; while :; do sleep 0.05; done"
    ready = {"READY": str(worker.config.with_name("ready"))}
    failing = "until [ -e $READY ]; do sleep 0.01; done; echo no such table; exit 4"
    members = (
        shell("db", noisy, environment=ready),
        shell("migrate", failing, environment=ready, once=True),
    )
    leader = worker.lead()
    leader.order(RunInstance("shop", "0", 7, 1, Task(members=members)))
    ended = leader.state(7, Phase.ENDED)
    assert (ended.code, ended.why) == (4, "migrate has failed")
    assert worker.output("shop", last=4) == [
        "db: 30",
        "[the last lines of migrate were:]",
        "[migrate: no such table]",
        "[ended with exit code 4: migrate has failed]",
    ]
