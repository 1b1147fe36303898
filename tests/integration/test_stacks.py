"""Groups of containers under a real worker and Podman, in a network namespace of the test."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from hostkit.control_groups import delegated, remove
from integration.test_containers import IMAGE, Podman
from integration.test_worker import WAIT_TIMEOUT_S, Leader, Worker
from muster.node.commands.local_cluster import die_with_parent, wait_for
from muster_protocol.programs.exchange import (
    CheckProgram,
    Phase,
    RunInstance,
    RunOrder,
    StopInstance,
    WorkerRenewal,
)
from muster_protocol.programs.members import digests_of
from muster_protocol.programs.records import (
    ConfigFile,
    Container,
    Health,
    MemberSchedule,
    Program,
    Task,
)
from testkit.file_systems import public_directory

pytestmark = [pytest.mark.integration, pytest.mark.thorough, pytest.mark.root]

NEEDED = ("podman", "runc", "busybox", "iptables", "catatonit", "netavark", "aardvark-dns")

HELPERS = "/usr/lib/podman:/usr/libexec/podman"

HOST = """
umount -R /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
mount -t tmpfs none /run
mkdir -p /run/systemd/system
mount -t tmpfs -o noexec none "$0"
ip link set lo up
echo ready
exec sleep 1000
"""
"""It looks like a host with systemd, whose directory for the worker's files has `noexec`."""

SYSTEMD_RUN = """\
#!/bin/sh
while [ "${{1#-}}" != "$1" ]; do shift; done
echo 0 >/sys/fs/cgroup/{0}/cgroup.procs
exec "$@"
"""
"""netavark starts aardvark-dns with this, in a control group of its own."""

NETAVARK = """\
cgroup_manager = "cgroupfs"
helper_binaries_dir = ["{0}", "/usr/lib/podman", "/usr/libexec/podman"]
[network]
network_backend = "netavark"
network_config_dir = "{0}/networks"
"""


class Host:
    """A worker and Podman, in namespaces of their own."""

    def __init__(self, directory: Path, namespaces: int, group: Path) -> None:
        self.directory = directory
        self.group = group
        self.inside = ("nsenter", f"--target={namespaces}", "--mount", "--net")
        self.podman = Podman(directory, inside=self.inside, more=NETAVARK)
        self.worker = Worker(directory, group)
        with self.worker.config.open("a") as file:
            file.write(f'images = ["registry.example.org/*"]\ndata = ["{directory}"]\n')
            file.write('privileges = ["NET_*", "seccomp=unconfined"]\n')

    def start(self) -> Leader:
        self.worker.start(*self.inside, "env", f"RUNTIME_DIRECTORY={self.directory}/memory")
        return self.worker.lead()

    def run(self, *argv: str) -> str:
        done = subprocess.run([*self.inside, *argv], capture_output=True, text=True, check=False)
        return done.stdout

    def leftovers(self, scope: Path) -> list[str]:
        """Containers, networks, bridges, port rules, files, and the processes of aardvark-dns."""
        networks = self.podman("network", "ls", "--quiet").split()
        lines = self.run("sh", "-c", "ip -brief link; iptables-save").splitlines()
        return [
            *self.podman.known(),
            *(name for name in networks if name != "podman"),
            *(line for line in lines if re.search(r"podman|veth|10\.89\.|muster-", line)),
            *self.run("ls", f"{self.directory}/memory/files").split(),
            *(scope / "cgroup.procs").read_text().split(),
        ]


@pytest.fixture
def scope() -> Iterator[Path]:
    """The control group of aardvark-dns."""
    with delegated() as made:
        yield made


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch, scope: Path) -> Iterator[Host]:
    path = f"{os.environ['PATH']}:{HELPERS}"
    if missing := [name for name in NEEDED if shutil.which(name, path=path) is None]:
        pytest.skip(f"needs {' and '.join(missing)}")
    for name in ("CONTAINERS_CONF", "CONTAINERS_STORAGE_CONF"):
        monkeypatch.setenv(name, "")
    with public_directory() as name, delegated() as group:
        directory = Path(name)
        (directory / "memory").mkdir()
        (directory / "systemd-run").write_text(SYSTEMD_RUN.format(scope.name))
        (directory / "systemd-run").chmod(0o755)
        monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")
        argv = ("unshare", "--mount", "--net", "sh", "-ec", HOST, directory / "memory")
        with subprocess.Popen(argv, stdout=subprocess.PIPE, preexec_fn=die_with_parent) as holder:
            try:
                assert holder.stdout.readline() == b"ready\n"
                made = Host(directory, holder.pid, group)
                yield made
                made.worker.close()
                (group / "cgroup.kill").write_text("1")
                made.run(sys.executable, "-c", REMOVE_ALL)
            finally:
                holder.kill()


REMOVE_ALL = "from muster.worker.leftovers import remove_containers; remove_containers()"


def member(name: str, text: str, container: Container | None = None, **task: object) -> Task:
    container = container or Container(image=IMAGE)
    command = ("sh", "-c", text)
    return Task(name=name, command=command, container=container, stop_within_s=0.1, **task)


def test_members_find_each_other_and_leave_nothing_behind(host: Host, scope: Path) -> None:
    """`app` starts first, and exits until `db` listens. `db` is no root, and restarts once."""
    ports = ("127.0.0.1:8080:80", "127.0.0.1:5353:53/udp")
    db = Container(image=IMAGE, aliases=("store",), publish=ports)
    serve = "busybox ip -o address show eth0; busybox httpd -p 80 -h /bin; "
    serve += "busybox timeout 600 busybox nc -l -p 81; busybox killall busybox; exit 3"
    ask = "busybox wget -qO /dev/null http://db/busybox && busybox nslookup -type=a store"
    members = (
        member("app", f"{ask} && echo found && sleep 1000", restarts_alone=True),
        member(
            "db",
            serve,
            db,
            user="1000",
            restarts_alone=True,
            health=Health(target="127.0.0.1:8080"),
        ),
    )
    leader = host.start()
    task = Task(members=members, has_network=True)
    leader.order(RunInstance("shop", "0", 7, 1, task))
    assert leader.state(7, Phase.RUNNING).problem == ""
    output = host.worker.output("shop")
    assert "app: found" in output
    (address,) = (line.split()[4].partition("/")[0] for line in output if " inet " in line)
    assert f"app: Address: {address}" in output
    rules = [line for line in host.leftovers(scope) if "-j DNAT" in line]
    assert any("-d 127.0.0.1/32 -p udp" in line and f"{address}:53" in line for line in rules)

    host.run("busybox", "nc", address, "81", "-e", "true")
    leader.until(lambda renew: renew.states[0].problem.startswith("db: it restarts, because"))
    leader.until(lambda renew: not renew.states[0].problem)
    output = host.worker.output("shop")
    assert sum(f" inet {address}/" in line for line in output) == 2, "it keeps its address"
    assert output.count("app: found") == 1

    leader.order(StopInstance("shop", "0", 7))
    leader.state(7, Phase.ENDED)
    wait_for(lambda: not host.leftovers(scope), WAIT_TIMEOUT_S, "all is removed")


def test_a_member_reaches_its_own_published_port(host: Host) -> None:
    """A site that called its own public address hung, on a host with `br_netfilter`."""
    text = "busybox httpd -p 80 -h /bin; "
    text += "busybox wget -qO /dev/null http://host.containers.internal:8080/busybox && echo found"
    members = (member("app", text, Container(image=IMAGE, publish=("8080:80",))),)
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, Task(members=members, has_network=True)))
    leader.state(7, Phase.ENDED)
    host.worker.wrote("shop", "app: found")


def test_a_network_that_was_pruned_between_two_members_comes_back(host: Host) -> None:
    """A nightly `podman system prune` met a group whose only server was restarting."""
    gate = Container(image=IMAGE, network="none", volumes=(f"{host.directory}:/gate:ro",))
    members = (
        member("first", "true", once=True),
        member("gate", "until [ -e /gate/pruned ]; do sleep 1; done", gate, once=True),
        member("app", "echo up"),
    )
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, Task(members=members, has_network=True)))
    leader.until(lambda _: [name[-4:] for name in host.podman.known()] == ["gate"])
    assert "muster-shop" in host.podman("network", "prune", "--force")
    (host.directory / "pruned").touch()
    leader.state(7, Phase.ENDED)
    assert "app: up" in host.worker.output("shop")


def test_a_host_without_the_source_of_a_mount_refuses_the_group(host: Host) -> None:
    """It offered itself for a move, and the service then stayed down."""
    missing = host.directory / "timezone"
    mounts = (f"{host.directory}/shop/new:/new:ro", "/etc:/host:ro", f"{missing}:/timezone:ro")
    app = member("app", "true", Container(image=IMAGE, network="none", volumes=mounts))
    leader = host.start()
    leader.order(CheckProgram("shop", 1, Task(members=(app,), data=f"{host.directory}/shop")))
    (fit,) = leader.until(lambda renew: renew.fits).fits
    assert fit.why_not == f"it lacks {missing}, which a container mounts"


def test_a_dead_worker_leaves_no_network(host: Host, scope: Path) -> None:
    container = Container(image=IMAGE, publish=("8080:80",))
    script = ConfigFile(path="/up", content=b"#!/bin/sh\necho up", is_executable=True)
    members = (member("app", "/up; sleep 1000", container, files=(script,)),)
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, Task(members=members, has_network=True)))
    leader.state(7, Phase.RUNNING)
    host.worker.wrote("shop", "app: up")
    host.worker.end(signal.SIGKILL)
    remove(host.group)  # systemd does that, too
    host.group.mkdir()
    assert len(host.leftovers(scope)) >= 6
    host.start().until(lambda renew: renew.is_new)
    wait_for(lambda: not host.leftovers(scope), WAIT_TIMEOUT_S, "all is removed")


SLOW_NETAVARK = """\
#!/bin/sh
{0} "$@" || exit
case "$*" in *setup*) [ -e {1}/connecting ] || {{ touch {1}/connecting; sleep {2}; }};; esac
"""


@pytest.mark.parametrize(("delay_s", "stop_within_s"), [(100, 0.1), (0.3, 10.0)])
def test_a_stop_while_podman_connects_a_container_leaves_nothing_behind(
    host: Host, scope: Path, delay_s: float, stop_within_s: float
) -> None:
    """A kill leaves an address, a bridge and rules of which Podman knows nothing. A signal
    waits."""
    script = SLOW_NETAVARK.format(shutil.which("netavark", path=HELPERS), host.directory, delay_s)
    (host.directory / "netavark").write_text(script)
    (host.directory / "netavark").chmod(0o755)
    container = Container(image=IMAGE, publish=("8080:80",), init=True, stop_signal="SIGUSR1")
    app = replace(
        member("app", "echo up $MUSTER_EPOCH; sleep 1000", container), stop_within_s=stop_within_s
    )
    task = Task(members=(app,), has_network=True)
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, task))
    leader.until(lambda renew: renew.states)  # it counts as running only with its network
    wait_for((host.directory / "connecting").exists, WAIT_TIMEOUT_S, "netavark has done its work")
    leader.order(StopInstance("shop", "0", 7))
    assert leader.state(7, Phase.ENDED).age_s < 9, "a signal was lost"
    wait_for(lambda: not host.leftovers(scope), WAIT_TIMEOUT_S, "all is removed")
    leader.order(RunInstance("shop", "0", 8, 1, task))
    leader.state(8, Phase.RUNNING)
    host.worker.wrote("shop", "app: up 8")


def test_named_volumes_are_filled_from_the_image_once_and_links_are_refused(host: Host) -> None:
    image = f"{IMAGE}-db"
    with tarfile.open(host.podman.archive, "a") as tar:
        for name, kind in (("var/db", tarfile.DIRTYPE), ("var/db/seed", tarfile.REGTYPE)):
            entry = tarfile.TarInfo(name)
            entry.type = kind
            entry.uid = 999
            entry.mode = 0o750
            tar.addfile(entry)
    volumes = ("--change=VOLUME /var/db", "--change=VOLUME /cache")
    host.podman("import", "--change=USER 999", *volumes, host.podman.archive, image)
    data = host.directory / "shop"
    mounts = ("db:/var/db", f"{data}/a/b:/b", "conf:/conf:ro")
    container = Container(image=image, network="none", volumes=mounts)
    text = "busybox ls /var/db; busybox rm -f /var/db/seed; cat /conf/x; "
    text += "echo $MUSTER_EPOCH >>/var/db/log && echo $MUSTER_EPOCH >>/b/log"
    file = ConfigFile(path="/conf/x", content=b"configured\n")
    command = Task(name="read", command=("sh", "-c", "cat $MUSTER_DATA/*/log $MUSTER_DATA/a/b/log"))
    members = (member("db", text, container, once=True, files=(file,)), command)
    task = Task(members=members, data=str(data))
    leader = host.start()
    for epoch in (7, 8):
        leader.order(RunInstance("shop", "0", epoch, 1, task))
        assert leader.state(epoch, Phase.ENDED).why == "read has ended", host.worker.output("shop")
    output = host.worker.output("shop")
    assert [line for line in output if line.startswith(("db: ", "read: "))] == [
        *("db: seed", "db: configured", "read: 7", "read: 7"),
        *("db: log", "db: configured", "read: 7", "read: 8", "read: 7", "read: 8"),
    ]
    assert "[db: the image's VOLUME /cache is not in --data: each start finds it new]" in output
    assert ((data / "db").stat().st_uid, (data / "db").stat().st_mode & 0o777) == (999, 0o750)

    outside = host.directory / "outside"
    (data / "a").rename(outside)
    (data / "a").symlink_to(outside)
    leader.order(RunInstance("shop", "0", 9, 1, task))
    why = f"db: cannot prepare {data}/a/b: a link or a file is in the place of a folder"
    assert leader.state(9, Phase.ENDED).why == why
    assert (outside / "b/log").read_text() == "7\n8\n"


def test_a_shared_folder_gets_its_files_and_owner_from_the_member_that_writes(host: Host) -> None:
    """A web server that only read the uploads came first, and the application could not write."""
    with tarfile.open(host.podman.archive, "a") as tar:
        for name, owner in (("served", 101), ("uploads", 999)):
            entry = tarfile.TarInfo(name)
            entry.type, entry.uid, entry.mode = tarfile.DIRTYPE, owner, 0o755
            tar.addfile(entry)
    image = f"{IMAGE}-app"
    host.podman("import", "--change=USER 999", host.podman.archive, image)
    reader = Container(image=image, network="none", volumes=("shared:/served:ro",))
    writer = replace(reader, volumes=("shared:/uploads",))
    members = (
        member("web", "true", reader, once=True),
        member("app", "echo photo >/uploads/new", writer),
    )
    data = host.directory / "shop"
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, Task(members=members, data=str(data))))
    leader.state(7, Phase.ENDED)
    assert [each.read_text() for each in (data / "shared").iterdir()] == ["photo\n"]


SURROUNDINGS = """
trap 'echo interrupted; exit 0' INT
busybox hostname
cat /proc/1/comm /etc/app/a /etc/app/b /scratch/c
busybox grep -E '^(CapBnd|NoNewPrivs|Seccomp):' /proc/self/status | busybox tr -d '\t'
ulimit -Sn; ulimit -Hn
busybox df -m /dev/shm /scratch | busybox awk 'NR > 1 { print $2 }'
for path in /new /etc/app/a /scratch/new; do busybox touch $path 2>/dev/null && echo $path; done
echo done
while :; do sleep 0.1; done
"""


def test_a_container_has_its_options_and_files(host: Host) -> None:
    container = Container(
        image=IMAGE,
        network="none",
        entrypoint=("sh", "-c"),
        hostname="box",
        init=True,
        stop_signal="SIGINT",
        shm_bytes=7 * 2**20,
        tmpfs=("/scratch:size=3m,mode=1777",),
        read_only=True,
        cap_add=("NET_ADMIN", "CHOWN"),
        cap_drop=("ALL",),
        security_options=("no-new-privileges", "seccomp=unconfined"),
        ulimits=("nofile=100:200", "nproc=1024"),
    )
    paths = ("/etc/app/a", "/etc/app/b", "/scratch/c")
    files = tuple(ConfigFile(path=path, content=f"in {path}\n".encode()) for path in paths)
    task = Task(command=(SURROUNDINGS,), container=container, files=files, user="1234")
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, task))
    leader.state(7, Phase.RUNNING)
    host.worker.wrote("shop", "done")
    leader.order(StopInstance("shop", "0", 7))
    leader.state(7, Phase.ENDED)
    assert host.worker.output("shop")[1:] == [
        "box", "podman-init", *(f"in {path}" for path in paths),
        "CapBnd:0000000000001001", "NoNewPrivs:1", "Seccomp:0", "100", "200", "7", "3",
        "/scratch/new", "done", "interrupted", "[ended with exit code 0]",
    ]  # fmt: skip

    greedy = replace(task, container=replace(container, cap_add=("SYS_ADMIN",)))
    refusal = "SYS_ADMIN is not in [worker] privileges (NET_*, seccomp=unconfined): add it in "
    leader.order(CheckProgram("shop", 2, greedy), RunInstance("shop", "0", 8, 2, greedy))
    assert leader.state(8, Phase.ENDED).why.startswith(refusal)
    assert leader.until(lambda renew: renew.fits).fits[0].why_not.startswith(refusal)


def test_each_run_has_the_network_and_the_secrets_of_its_group(host: Host) -> None:
    dump = "busybox wget -qO /dev/null http://db/busybox && cat /run/secrets/password"
    members = (
        member("db", "busybox httpd -h /bin; echo up; sleep 1000"),
        member("dump", dump, schedule=MemberSchedule(cron="0 3 * * *")),
    )
    task = Task(members=members, has_network=True, secrets=("password",))
    leader = host.start()
    leader.order(RunInstance("shop", "0", 7, 1, task, {"password": b"swordfish\n"}))
    leader.until(lambda _: "db: up" in host.worker.output("shop"))
    leader.state(7, Phase.RUNNING)

    def exit_code(run: int) -> int | None:
        leader.order(RunInstance("shop", "0", 7, 1, Task(), runs={"dump": RunOrder(run)}))
        renew = leader.until(
            lambda new: any(
                each.run == run and each.code is not None for each in new.states[0].runs
            )
        )
        return renew.states[0].runs[0].code

    assert (exit_code(8), exit_code(9)) == (0, 0), host.worker.output("shop")
    host.worker.wrote("shop", "dump: swordfish")


def test_a_host_without_netavark_says_so(host: Host) -> None:
    settings = host.directory / "containers.conf"
    settings.write_text(settings.read_text().replace('"netavark"', '"cni"'))
    leader = host.start()
    leader.order(CheckProgram("shop", 1, Task(members=(member("app", ""),), has_network=True)))
    (fit,) = leader.until(lambda renew: renew.fits).fits
    assert fit.why_not.startswith("its network needs netavark, not cni: apt install netavark")


def test_members_have_their_own_check_directory_secret_and_network(host: Host) -> None:
    checked = Container(image=f"{IMAGE}-checked")
    context = host.directory / "build"
    context.mkdir()
    (context / "Containerfile").write_text(f"FROM {IMAGE}\nHEALTHCHECK CMD test -e /new/dir/up\n")
    host.podman("build", "--quiet", "--format=docker", f"--tag={checked.image}", str(context))
    image = Health(from_image=True)
    drop_root = "echo u:x:9:9::/:/bin/sh >>/etc/passwd; busybox start-stop-daemon -S -c 9:9 -n x -a"
    db = f"{drop_root} /bin/cat /run/secrets/password; busybox httpd -h /bin; >up; sleep 1000"
    app = "busybox wget -qO /dev/null http://db/busybox && echo $V /run/secrets/*; sleep 1000"

    def order(version: int) -> RunInstance:
        members = (
            member("db", db, checked, health=image, directory="/new/dir"),
            member("app", app, health=image, directory="/bin", environment={"V": str(version)}),
            member(
                "probe", "busybox ip -o link; sleep 1000", Container(image=IMAGE, network="host")
            ),
        )
        task = Task(members=members, has_network=True, secrets=("db/password",))
        secrets = {"db/password": b"swordfish\n"}
        digests = digests_of(Program(task=task))
        return RunInstance("shop", "0", 7, version, task, secrets, digests=digests)

    def is_over(renew: WorkerRenewal) -> bool:
        (state,) = renew.states
        return state.phase is Phase.ENDED or (state.version == 2 and not state.awaits_members)

    leader = host.start()
    leader.order(order(1))
    assert not leader.state(7, Phase.RUNNING).lacks_check
    leader.order(order(2))
    (state,) = leader.until(is_over).states
    assert state.phase is Phase.RUNNING, "\n".join(host.worker.output("shop"))
    host.worker.wrote("shop", "app: 2 /run/secrets/*")
    leader.until(lambda _: re.search("probe: .* podman", "\n".join(host.worker.output("shop"))))
    assert host.worker.output("shop").count("db: swordfish") == 1

    single = replace(member("", "sleep 1000"), health=image)
    leader.order(StopInstance("shop", "0", 7), RunInstance("web", "0", 8, 1, single))
    assert leader.state(8, Phase.RUNNING).lacks_check
