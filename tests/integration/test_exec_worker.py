"""The commands of `muster exec` under a real worker: with subreapers, cgroups and Podman."""

from __future__ import annotations

import contextlib
import signal
import time
from pathlib import Path

import psutil
import pytest

from hostkit.control_groups import delegated
from integration import test_containers
from integration.test_containers import IMAGE, podman  # noqa: F401 (a fixture)
from integration.test_worker import WAIT_TIMEOUT_S, Worker
from muster.node.commands.local_cluster import wait_for
from muster.volumes.freeze import frozen
from muster_protocol.programs.exchange import Phase, RunInstance
from muster_protocol.programs.records import Container, Health, Task
from muster_protocol.worker import exec as e

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

CONTAINER = pytest.param("container", marks=pytest.mark.root)


class Shop:
    """A worker with the program `shop`, which has a volume."""

    def __init__(self, worker, kind, group):
        self.worker = worker
        self.kind = kind
        self.group = group
        self.data = worker.config.parent / "data"
        self.data.mkdir()
        self.leader = worker.lead()

    def start(self, script="sleep 600", *, is_group=False, may_overlap=True):
        """`may_overlap`: it runs on while the test renews no lease."""
        container = Container(image=IMAGE, network="none") if self.kind == "container" else None
        health = Health(command=("test", "1"), every_s=1) if container else None
        own = {"command": ("sh", "-c", script), "container": container, "health": health}
        if is_group:
            own = {"members": tuple(Task(name=n, environment={"A": n}, **own) for n in "ab")}
        task = Task(data=str(self.data), may_overlap=may_overlap, **own)
        self.leader.order(RunInstance("shop", "0", 7, 1, task, {}))
        self.leader.state(7, Phase.RUNNING)

    def exec(self, script, **fields):
        connection = self.worker.connect("exec")
        connection.send(e.ExecWanted("shop", "0", (b"sh", b"-c", script.encode()), **fields))
        return connection

    def wrote(self, name):
        wait_for((self.data / name).exists, WAIT_TIMEOUT_S, f"no file {name}")


def outcome(connection):
    output = b""
    while True:
        message = e.FROM_COMMAND.decode(connection.receive())
        if isinstance(message, e.Ended | e.Failed):
            return output, message
        if isinstance(message, e.Data):
            output += message.data
            connection.send(e.Ack(1))


@pytest.fixture(params=["subreaper", "cgroup", CONTAINER])
def shop(request, tmp_path):
    kind = request.param
    if kind == "container":
        request.getfixturevalue("podman")
    with contextlib.ExitStack() as stack:
        group = None if kind == "subreaper" else stack.enter_context(delegated())
        worker = Worker(tmp_path, group)
        with worker.config.open("a") as file:
            file.write(f'images = ["{IMAGE}"]\ndata = ["{tmp_path}"]\n')
        (test_containers.start if kind == "container" else Worker.start)(worker)
        stack.callback(worker.close)
        yield Shop(worker, kind, group)


def test_a_command_freezes_and_ends_with_its_program(shop, tmp_path: Path):
    shop.start("until test -e $MUSTER_DATA/end; do sleep 0.1; done; exit 3")
    connection = shop.exec("while :; do echo >>$MUSTER_DATA/count; sleep 0.01; done")
    shop.wrote("count")
    (source,) = shop.group.glob("copy-shop-*") if shop.group else tmp_path.glob("group-*")
    with frozen(source, tmp_path / "freeze"):
        before = (shop.data / "count").read_text()
        shop.exec("echo >$MUSTER_DATA/late")
        time.sleep(0.3)  # nothing must happen meanwhile
        assert (shop.data / "count").read_text() == before
        assert not (shop.data / "late").exists()
    shop.wrote("late")
    (shop.data / "end").touch()
    assert outcome(connection)[1].code == 137
    assert shop.worker.wrote("shop", "[ended") == "[ended with exit code 3]"


def test_a_command_takes_no_cut_for_the_end_of_its_input(shop):
    shop.start()
    script = f"cd {shop.data}; echo >began; read line; echo >committed"
    connection = shop.exec(script)
    shop.wrote("began")
    connection._socket.close()

    def is_gone():
        return all(
            script not in (p.info["cmdline"] or ()) for p in psutil.process_iter(["cmdline"])
        )

    wait_for(is_gone, WAIT_TIMEOUT_S, "the command runs on")
    assert not (shop.data / "committed").exists()
    shop.worker.allow("daemon")  # and no image
    shop.worker.signal(signal.SIGHUP)
    wait_for(
        lambda: "is not in [worker]" in outcome(shop.exec(":"))[1].reason,
        WAIT_TIMEOUT_S,
        "the new settings do not count",
    )


@pytest.mark.parametrize("shop", ["cgroup"], indirect=True)
def test_a_command_in_a_member_ends_with_the_lease_though_nobody_reads(shop):
    shop.start(is_group=True, may_overlap=False)
    assert outcome(shop.exec(":"))[1] == e.Failed("name a member of shop: shop/a, shop/b")
    connection = shop.exec("echo $A; trap '' TERM; cat /dev/zero", member="b")
    shop.worker.wrote("shop", "[ended")
    output, ended = outcome(connection)
    assert (output[:2], ended.code, "instance has ended" in ended.reason) == (b"b\n", 137, True)


@pytest.mark.parametrize("shop", [CONTAINER], indirect=True)
def test_a_container_gives_a_user_a_terminal_and_all_output(shop):
    shop.start()
    connection = shop.exec("cat; id -u; busybox stty size", user="12", terminal=e.Resize(31, 97))
    connection.send(e.Data(b""))
    assert outcome(connection) == (b"12\r\n31 97\r\n", e.Ended(0))
    assert outcome(shop.exec("id", user="12:13"))[0].startswith(b"uid=12 gid=13")
    connection = shop.exec("busybox head -c 5000000 /dev/zero")
    for _ in range(e.WINDOW):  # with unread input, `podman exec` loses output
        connection.send(e.Data(bytes(e.CHUNK_BYTES)))
    output, ended = outcome(connection)
    assert (len(output), ended) == (5_000_000, e.Ended(0))
