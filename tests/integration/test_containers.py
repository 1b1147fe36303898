"""Containers under a real worker and Podman, with an image of one static program."""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import json
import os
import shutil
import signal
import subprocess
import tarfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from hostkit.cache import cached
from hostkit.control_groups import delegated, remove
from integration.test_worker import WAIT_TIMEOUT_S, Worker
from muster.node.commands.local_cluster import wait_for
from muster.worker.host.blob_files import BlobDirectory
from muster.worker.leftovers import remove_containers
from muster_protocol.programs.exchange import (
    EXPIRY_TIMEOUT_S,
    CheckProgram,
    Phase,
    RunInstance,
    StopInstance,
)
from muster_protocol.programs.records import Artifact, Container, Health, Task
from testkit.file_systems import public_directory
from testkit.gpus import FIRST, SECOND

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.root]

IMAGE = "registry.example.org/box:7"
PROGRAMS = ("sh", "cat", "env", "id", "sleep", "tail", "test")

CONTAINERS_CONF = """\
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
pids_limit = 0
[engine]
runtime = "runc"
events_logger = "file"

tmp_dir = "{0}/engine"
"""
"""Test machines may allow no higher limits, and have not all controllers of version 2."""

STORAGE_CONF = """\
[storage]
driver = "vfs"
graphroot = "{0}/images"
runroot = "{0}/run"
"""

VERSION_2 = """
umount -R /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
exec "$@"
"""
"""Podman looks for version 2 in its usual place, where test machines may have version 1."""

UNPACK_CRUN = """
apt-get -qq download crun libyajl2
for package in *.deb; do dpkg -x "$package" .; done
cat >crun <<'END'
#!/bin/sh
for word; do
    [ "$last" != --bundle ] || sed -i 's/"resources":/"ignored":/' "$word/config.json"
    last=$word
done
LD_LIBRARY_PATH=$(echo "${0%/*}"/usr/lib/*-linux-*) exec "${0%/*}/usr/bin/crun" "$@"
END
chmod +x crun
"""
"""If it were installed, Podman would prefer it in all other tests. Its containers get no limits,
because its filter of devices needs more locked memory than test machines may allow."""

POLITE = """
trap 'echo quits; exit 5' QUIT
trap 'echo terminated' TERM
echo "$A $MUSTER_PROGRAM $MUSTER_SLOT $(id -u) $PWD"
cat $MUSTER_SECRETS/password $MUSTER_DATA/file
while :; do sleep 0.1; done
"""


class Podman:
    """Podman with images and containers of its own."""

    def __init__(self, directory: Path, *, inside: Sequence[str] = (), more: str = "") -> None:
        """`inside`: a command that runs each one of Podman. `more`: for containers.conf."""
        self.inside = inside
        for name, text in (("containers", CONTAINERS_CONF + more), ("storage", STORAGE_CONF)):
            (directory / f"{name}.conf").write_text(text.format(directory))
        os.environ["CONTAINERS_CONF"] = f"{directory}/containers.conf"
        os.environ["CONTAINERS_STORAGE_CONF"] = f"{directory}/storage.conf"
        archive = directory / "box.tar"
        with tarfile.open(archive, "w") as tar:
            tar.add(os.path.realpath(shutil.which("busybox") or ""), "bin/busybox")
            for name in PROGRAMS:
                link = tarfile.TarInfo(f"bin/{name}")
                link.type = tarfile.SYMTYPE
                link.linkname = "busybox"
                tar.addfile(link)
        self.archive = str(archive)
        self("import", "--change=STOPSIGNAL SIGQUIT", self.archive, IMAGE)

    def __call__(self, *argv: str) -> str:
        command = [*self.inside, "podman", *argv]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def known(self) -> list[str]:
        """The names of all containers, also of dead ones."""
        return [each["Names"][0] for each in json.loads(self("ps", "--all", "--format=json"))]


@pytest.fixture
def podman(monkeypatch: pytest.MonkeyPatch) -> Iterator[Podman]:
    missing = [name for name in ("podman", "runc", "busybox") if shutil.which(name) is None]
    if missing:
        pytest.skip(f"needs {' and '.join(missing)}")
    for name in ("CONTAINERS_CONF", "CONTAINERS_STORAGE_CONF"):
        monkeypatch.setenv(name, "")
    with public_directory() as directory:
        made = Podman(Path(directory))
        yield made
        remove_containers()


@pytest.fixture
def group() -> Iterator[Path]:
    """The control group of the worker's unit."""
    with delegated() as made:
        yield made


@pytest.fixture
def worker(podman: Podman, tmp_path: Path, group: Path) -> Iterator[Worker]:
    """A worker that runs as under systemd, and allows the image."""
    made = Worker(tmp_path, group)
    with made.config.open("a") as file:
        file.write('images = ["registry.example.org/*", "localhost:1/*"]\n')
    start(made)
    yield made
    made.close()


def start(worker: Worker) -> None:
    worker.start("unshare", "--mount", "sh", "-ec", VERSION_2, "sh")


def run(epoch: int, text: str, **task: object) -> RunInstance:
    container = Container(image=IMAGE, network="none")
    task = Task(command=("sh", "-c", text), container=container, **task)
    return RunInstance("shop", "0", epoch, 1, task, {"password": b"secret "})


def processes(group: Path) -> list[int]:
    """All that runs in the containers of this worker's instances, or for them."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        try:
            is_zombie = not (path / "cmdline").read_bytes()
            if f"{group.name}/copy-shop" in (path / "cgroup").read_text() and not is_zombie:
                found.append(int(path.name))
        except OSError:  # it has ended
            continue
    return found


def test_a_container_has_the_surroundings_of_its_program(
    worker: Worker, podman: Podman, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    data.mkdir()
    (data / "file").write_text("data\n")
    leader = worker.lead()
    health = Health(command=("test", "-e", "/bin/busybox"), every_s=1)
    more = {"environment": {"A": "x y\nz"}, "user": "1000", "directory": "/bin", "health": health}
    leader.order(run(7, POLITE, data=str(data), **more))
    leader.state(7, Phase.RUNNING)
    worker.wrote("shop", "secret data")
    assert podman.known() == ["muster-shop-0"]
    leader.order(StopInstance("shop", "0", 7))
    ended = leader.state(7, Phase.ENDED)
    assert (ended.code, ended.why) == (5, ""), worker.output("shop")
    assert worker.output("shop") == [
        "[starts on n1]", "x y", "z shop 0 1000 /bin", "secret data", "quits",
        "[ended with exit code 5]",
    ]  # fmt: skip
    wait_for(lambda: not podman.known(), WAIT_TIMEOUT_S, "Podman forgets the container")


@pytest.fixture(params=["runc", "crun"])
def runtime(request: pytest.FixtureRequest, podman: Podman) -> None:
    """crun is Debian's default. Unlike runc, it gives a command the worker's own pipes."""
    if request.param == "crun":
        if shutil.which("apt-get") is None:
            pytest.skip("needs apt-get to download crun")
        unpack = ["sh", "-ec", UNPACK_CRUN]
        folder = cached("crun", unpack, lambda top: subprocess.run(unpack, cwd=top, check=True))
        settings = Path(podman.archive).with_name("containers.conf")
        settings.write_text(settings.read_text().replace('"runc"', f'"{folder}/crun"'))


@pytest.mark.usefixtures("runtime")
def test_a_health_check_may_leave_a_process_behind(worker: Worker, tmp_path: Path) -> None:
    data = tmp_path / "data"
    data.mkdir()
    script = "sleep 777 & echo >>$MUSTER_DATA/checks"
    health = Health(command=("sh", "-c", script), every_s=0.1, within_s=3, failures=1)
    leader = worker.lead()
    leader.order(run(7, "sleep 888", data=str(data), health=health))
    leader.state(7, Phase.RUNNING)
    for size in range(1, 13):  # the trials of the runtime are over by then
        renew = leader.until(lambda _, size=size: (data / "checks").stat().st_size >= size)
        assert "did not end" not in repr(renew)


@pytest.mark.usefixtures("runtime")
def test_a_health_check_does_not_wait_for_podman_and_ends_at_its_timeout(
    worker: Worker, podman: Podman, tmp_path: Path
) -> None:
    data = tmp_path / "data"
    data.mkdir()
    data.chmod(0o777)
    script = "cd $MUSTER_DATA; echo $A $(id -u) >>checks; test ! -e hang || sleep 999"
    health = Health(command=("sh", "-c", script), every_s=0.2, within_s=3, failures=100)
    more = {"environment": {"A": "x"}, "user": "1000", "health": health}
    leader = worker.lead()
    leader.order(run(7, "sleep 888", data=str(data), **more))
    leader.state(7, Phase.RUNNING)

    def await_checks() -> None:
        size = (data / "checks").stat().st_size + 5 * len("x 1000\n")
        leader.until(lambda _: (data / "checks").stat().st_size >= size)

    await_checks()
    with contextlib.ExitStack() as locks:  # as while Podman loads a large image
        for path in Path(podman.archive).with_name("images").rglob("*.lock"):
            fcntl.lockf(locks.enter_context(path.open("r+")), fcntl.LOCK_EX)
        await_checks()
    assert set((data / "checks").read_text().splitlines()) == {"x 1000"}

    (data / "hang").touch()
    leader.until(lambda renew: "sleep 999' did not end within 3 s" in repr(renew))
    (data / "hang").unlink()
    await_checks()
    found = (each.info for each in psutil.process_iter(["cmdline", "environ"], ad_value={}))
    commands = [x["cmdline"] for x in found if (x["environ"] or {}).get("MUSTER_DATA") == str(data)]
    assert ["sleep", "888"] in commands
    assert ["sleep", "999"] not in commands


@pytest.mark.parametrize(
    ("network", "declared", "slot", "expected"),
    [
        ("none", "", "0", "shop"),
        ("none", "", "2", "shop-2"),
        ("none", "", "e" * 32, "shop-n1"),
        ("none", "mine", "0", "mine"),
        ("host", "shop", "0", "shop"),
        ("host", "", "0", os.uname().nodename),
    ],
    ids=["single", "replica", "everywhere", "declared", "host with data", "host"],
)
def test_a_container_has_the_same_hostname_at_each_start(
    worker: Worker, network: str, declared: str, slot: str, expected: str
) -> None:
    container = Container(image=IMAGE, network=network, hostname=declared)
    text = "name=$(busybox hostname); echo is $name; busybox grep -qw $name /etc/hosts"
    task = Task(command=("sh", "-c", text), container=container)
    leader = worker.lead()
    for epoch in (7, 8):
        leader.order(RunInstance("shop", slot, epoch, 1, task))
        ended = leader.state(epoch, Phase.ENDED)
        assert ended.code == 0 or expected == os.uname().nodename
    assert [x for x in worker.output("shop") if x.startswith("is ")] == [f"is {expected}"] * 2


def test_any_user_of_a_container_reads_an_artifact_and_not_even_root_writes(worker: Worker) -> None:
    digest = "a" * 64
    fetched = BlobDirectory(worker.config.with_name("worker-environments"), 0, digest, "shop")
    fetched.files.mkdir(parents=True)
    fetched.path.chmod(0o700)
    (fetched.files / "w.bin").write_text("weights\n")
    more = {"artifacts": {"m": Artifact(digest=digest, file="w.bin")}, "blobs": {digest: 1}}
    leader = worker.lead()
    leader.order(run(7, "cat $MUSTER_ARTIFACT_M", user="1000", **more))
    leader.state(7, Phase.ENDED)
    worker.wrote("shop", "weights")
    leader.order(run(8, "echo >/run/muster-artifacts/m/w.bin", **more))
    leader.state(8, Phase.ENDED)
    assert "Read-only file system" in str(worker.output("shop"))


def test_a_container_gets_its_variables_as_they_are_and_none_of_the_worker(
    podman: Podman, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://user:password@localhost:1")
    worker = request.getfixturevalue("worker")
    variables = {"A": " \"a' #$B\\ ", "B": "b\r", "#C": "c", "D\nHTTPS_PROXY\nE": "", "F": "é,=*"}
    leader = worker.lead()
    leader.order(run(7, "echo up; sleep 1000", environment=variables))
    leader.state(7, Phase.RUNNING)
    worker.wrote("shop", "up")
    (shown,) = json.loads(podman("inspect", "muster-shop-0"))
    found = dict(each.split("=", 1) for each in shown["Config"]["Env"])
    assert found.items() >= variables.items()
    assert "HTTPS_PROXY" not in found
    mark = Path(f"/proc/{shown['State']['ConmonPid']}/ns/time").readlink()
    assert mark == Path("/proc/self/ns/time").readlink(), "Podman's DNS server would end with it"


def test_a_container_keeps_what_it_writes_into_the_volumes_of_its_image(
    worker: Worker, podman: Podman, tmp_path: Path
) -> None:
    """The image has a user, and a VOLUME above, at, below and beside the new directories."""
    first = tmp_path / "top/db"
    second = tmp_path / "top/files"
    image = f"{IMAGE}-db"
    volumes = (tmp_path / "top", first, first / "a/b", "/var/db/rows", "/cache")
    changes = [f"--change=VOLUME {path}" for path in volumes]
    podman("import", "--change=USER 999:998", *changes, podman.archive, image)
    container = Container(image=image, network="none", volumes=(f"{second}:/var/db",))
    text = "for at in $MUSTER_DATA $MUSTER_DATA/a/b $MUSTER_DATA_2 /var/db/rows /cache; do\n"
    text += "echo $MUSTER_EPOCH >>$at/log || exit 1; done; cat /cache/log"
    more = {"data": str(first), "more_data": (str(second),), "once": True}
    task = Task(command=("sh", "-c", text), container=container, **more)
    leader = worker.lead()
    for epoch in (7, 8):
        leader.order(RunInstance("shop", "0", epoch, 1, task))
        assert leader.state(epoch, Phase.ENDED).code == 0, worker.output("shop")
        if epoch == 7:
            (first / "other").touch()
    for folder in (first, first / "a/b", second, second / "rows"):
        assert (folder / "log").read_text() == "7\n8\n"
        assert (folder.stat().st_uid, folder.stat().st_gid) == (999, 998)
    assert (first / "other").stat().st_uid == 0
    output = worker.output("shop")
    assert [line for line in output if line.isdecimal()] == ["7", "8"]
    assert "[the image's VOLUME /cache is not in --data: each start finds it new]" in output


def test_a_killed_container_starts_again(worker: Worker, podman: Podman, group: Path) -> None:
    """Its monitor dies with it, and Podman then takes longer to forget it."""
    leader = worker.lead()
    for epoch in (7, 8):
        leader.order(run(epoch, "trap '' QUIT; echo $MUSTER_EPOCH; sleep 1000", stop_within_s=0.1))
        leader.state(epoch, Phase.RUNNING)
        worker.wrote("shop", str(epoch))
        assert len(podman.known()) == 1
        leader.order(StopInstance("shop", "0", epoch))
        assert leader.state(epoch, Phase.ENDED).code == -signal.SIGKILL
        assert processes(group) == []


def test_a_container_ends_when_it_needs_more_memory_than_it_may(
    worker: Worker, group: Path
) -> None:
    if "memory" not in (group / "cgroup.controllers").read_text().split():
        pytest.skip("control groups of version 2 do not limit memory")
    leader = worker.lead()
    leader.order(run(7, "tail /dev/zero; echo it goes on", memory_bytes_max=100 * 2**20))
    assert leader.state(7, Phase.ENDED).why == "it needed more than its 100 MiB of memory"


def test_a_job_in_a_container_gives_its_output_and_errors(worker: Worker) -> None:
    leader = worker.lead()
    leader.order(run(7, "echo out; echo oh >&2; exit 3", once=True))
    assert leader.state(7, Phase.ENDED).code == 3
    assert sorted(worker.output("shop")) == [
        "[ended with exit code 3]",
        "[starts on n1]",
        "oh",
        "out",
    ]


def test_a_host_without_the_cluster_ends_its_containers(worker: Worker, group: Path) -> None:
    leader = worker.lead()
    leader.order(run(7, "trap '' QUIT; echo up; sleep 1000"))
    leader.state(7, Phase.RUNNING)
    worker.wrote("shop", "up")
    leader.until(lambda renew: True)
    began = time.monotonic()  # nobody answers the worker any more
    wait_for(lambda: not processes(group), WAIT_TIMEOUT_S, "the container ends")
    assert time.monotonic() - began < EXPIRY_TIMEOUT_S, "another host may start it by then"


def test_a_dead_worker_leaves_no_container(worker: Worker, podman: Podman, group: Path) -> None:
    leader = worker.lead()
    leader.order(run(7, "trap '' QUIT; echo up; sleep 1000"))
    leader.state(7, Phase.RUNNING)
    worker.wrote("shop", "up")
    worker.end(signal.SIGKILL)
    assert podman.known() == ["muster-shop-0"]
    remove(group)  # systemd does that, too
    group.mkdir()
    start(worker)
    worker.lead().until(lambda renew: renew.is_new)
    assert processes(group) == []
    assert podman.known() == []


def test_a_stopped_worker_leaves_no_container(worker: Worker, podman: Podman) -> None:
    leader = worker.lead()
    leader.order(run(7, POLITE))
    leader.state(7, Phase.RUNNING)
    worker.wrote("shop", "secret")
    assert worker.end(signal.SIGTERM) == 0
    remove_containers()  # as systemd does then
    assert podman.known() == []


def test_a_host_says_why_it_cannot_run_an_image(worker: Worker) -> None:
    leader = worker.lead()
    versions = itertools.count(1)

    def why_not(image: str) -> str:
        version = next(versions)
        leader.order(CheckProgram("shop", version, Task(container=Container(image=image))))
        found = leader.until(lambda renew: [fit for fit in renew.fits if fit.version == version])
        return next(fit.why_not for fit in found.fits if fit.version == version)

    assert why_not(IMAGE) == ""
    lacks = "docker.io/nginx is not in [worker] images (registry.example.org/*, localhost:1/*): "
    assert why_not("docker.io/nginx").startswith(lacks)
    missing = "localhost:1/shop:7"  # no registry listens there
    assert why_not(missing) == "it pulls the image"
    why = wait_for(
        lambda: why_not(missing).removeprefix("it pulls the image"),
        WAIT_TIMEOUT_S,
        "the pull fails",
    )
    assert why.startswith(f"cannot pull {missing}: ")
    assert "refused" in why


def test_a_podman_that_fails_is_not_taken_for_a_missing_image(worker: Worker) -> None:
    leader = worker.lead()
    settings = Path(os.environ["CONTAINERS_STORAGE_CONF"])
    intact = settings.read_text()
    settings.write_text(STORAGE_CONF.format("/dev/null"))
    leader.order(CheckProgram("shop", 1, Task(container=Container(image=IMAGE))))
    (fit,) = leader.until(lambda renew: renew.fits).fits
    settings.write_text(intact)
    assert fit.why_not.startswith(f"cannot inspect {IMAGE}: ")


def test_a_container_gets_only_its_own_gpu(podman: Podman, tmp_path: Path, group: Path) -> None:
    """The devices are /dev/null under other names. Only the worker sees their specification."""
    devices = [
        {
            "name": uuid,
            "containerEdits": {
                "deviceNodes": [{"path": f"/dev/nvidia{number}", "hostPath": "/dev/null"}]
            },
        }
        for number, uuid in enumerate((FIRST, SECOND))
    ]
    spec = {"cdiVersion": "0.5.0", "kind": "nvidia.com/gpu", "devices": devices}
    (tmp_path / "etc/cdi").mkdir(parents=True)
    (tmp_path / "etc/cdi/nvidia.json").write_text(json.dumps(spec))
    scratch = tmp_path / "scratch"  # Podman writes a lock file below /etc
    scratch.mkdir()
    layers = f"lowerdir={tmp_path}/etc:/etc,upperdir={scratch}/upper,workdir={scratch}/work"
    overlay = f"""
        mount -t tmpfs none {scratch}
        mkdir {scratch}/upper {scratch}/work
        mount -t overlay -o {layers} none /etc"""
    with contextlib.closing(Worker(tmp_path, group)) as worker:
        with worker.config.open("a") as file:
            file.write(f'images = ["*"]\ngpus = ["{SECOND}", "{FIRST}"]\n')
        worker.start("unshare", "--mount", "sh", "-ec", overlay + VERSION_2, "sh")
        leader = worker.lead()
        leader.order(run(7, "echo $CUDA_VISIBLE_DEVICES /dev/nvidia*", needs={"gpu": 1}))
        leader.state(7, Phase.ENDED)
        assert f"{SECOND} /dev/nvidia1" in worker.output("shop")
