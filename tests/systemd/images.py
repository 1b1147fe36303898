"""Three hosts with Podman: a container runs on one of them, and never on two.

Its program writes the time to a file of its host. All hosts have one clock, so the times can be
compared.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from systemd.cluster import each, install, set_up
from systemd.containers import Container
from systemd.journey import CONFIG, READY_S, expect
from systemd.lapses import holder_of, moved
from systemd.report import Report
from systemd.worker import await_keepers, shown

PACKAGES: Final = (
    "podman",
    "runc",
    "busybox-static",
    "containernetworking-plugins",
    "iptables",
)
OPTIONS: Final = ("--system-call-filter=bpf keyctl add_key", "--capability=all")
"""Podman's containers need these calls, which systemd-nspawn refuses to its own."""

IMAGE: Final = "registry.example.org/shop:7"
ALLOWED: Final = """\
images = ["registry.example.org/*"]
"""
"""The last section of the installed configuration is [worker]."""

CONTAINERS_CONF: Final = """\
[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
pids_limit = 0
[engine]
runtime = "runc"
"""
STORAGE_CONF: Final = """\
[storage]
driver = "vfs"
graphroot = "/var/lib/containers/storage"
runroot = "/run/containers/storage"
"""
"""A container that is a host has fewer rights than one."""

MAKE_IMAGE: Final = f"""
mkdir -p /root/box/bin && cp /bin/busybox /root/box/bin
for name in sh cat sleep httpd; do ln -sf busybox /root/box/bin/$name; done
tar -C /root/box -c . | podman import - {IMAGE}
"""

BEAT: Final = """
trap "" TERM
while read -r now rest </proc/uptime; do echo $now >>/run/host/beats; sleep 0.05; done
"""
"""It does not stop when it is asked to."""

RUN: Final = (
    f"muster run --name shop --image {IMAGE} --network host --port http=8080 --stop-after 1s "
    f"--volume /run:/run/host -- sh -c '{BEAT}'"
)


def images(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    step("boot three hosts with Podman", lambda: each(hosts, lambda host: host.boot()))
    step("install the package on each", lambda: each(hosts, lambda host: install(host, package)))
    step("muster init on one, muster join on the others", lambda: set_up(hosts))
    step("an image on two hosts", lambda: _allow(hosts))
    step("muster run --image", lambda: _run(hosts))
    step("muster move", lambda: _change(hosts, _move))
    step("its host loses the cluster", lambda: _change(hosts, _cut_off))
    step("its worker is killed", lambda: _change(hosts, _kill_worker))
    step("a published port", lambda: _publish(hosts))
    step("--may: a token with one right, also after a restart of musterd", lambda: _may(hosts[0]))
    step("muster rm", lambda: _remove(hosts))
    step("power off all", lambda: each(hosts, lambda host: host.power_off()))


def _allow(hosts: Sequence[Container]) -> None:
    for host in hosts:
        host.write("/etc/containers/containers.conf", CONTAINERS_CONF)
        host.write("/etc/containers/storage.conf", STORAGE_CONF)
        host.write(CONFIG, host.read(CONFIG) + ALLOWED)
        host.run("systemctl enable --now muster-worker")
    for host in hosts[:2]:
        host.run(MAKE_IMAGE)


def _run(hosts: Sequence[Container]) -> str:
    hosts[0].run(RUN)
    holder = holder_of(hosts)
    expect(holder in hosts[:2], "a host without the image runs it")
    output = hosts[0].run("muster explain shop")
    expect(f"cannot pull {IMAGE}" in output, f"muster explain says: {output}")
    names = holder.run("podman ps --format '{{.Names}}'")
    expect(names == "muster-shop-0\n", f"podman ps has {names}")
    return holder.run("muster ps shop").splitlines()[1]


def _change(hosts: Sequence[Container], fault: Callable[[Container, Container], object]) -> str:
    holder = holder_of(hosts)
    other = next(host for host in hosts[:2] if host is not holder)
    summary = moved(hosts, holder, lambda: fault(holder, other))
    holder.reconnect()
    holder.run("systemctl start muster-worker")
    await_keepers(holder)
    _is_empty(holder)
    return summary


def _move(holder: Container, other: Container) -> None:
    holder.run(f"muster move shop --to {other.name}")


def _cut_off(holder: Container, other: Container) -> None:
    holder.isolate()


def _kill_worker(holder: Container, other: Container) -> None:
    """Without the stop, the next worker might get the container again."""
    pid = shown(holder, "muster-worker", "MainPID")
    holder.run(f"kill -KILL {pid}; systemctl stop muster-worker")


def _publish(hosts: Sequence[Container]) -> None:
    """Its health check reaches it from the host."""
    health = "http://127.0.0.1:8081/bin/busybox"
    serve = f"--image {IMAGE} --port http=8081:80 --health {health} -- httpd -f -h /"
    hosts[0].run(f"muster run --name web {serve}")
    hosts[0].run("muster rm web")


def _may(host: Container) -> None:
    """The container borrows the command `muster` from its host."""
    mounts = " ".join(f"--volume {path}:{path}:ro" for path in ("/usr", "/lib", "/lib64"))
    options = f"--on {host.name} --image {IMAGE} --network none --user 1000 {mounts}"
    host.run(f"muster run --name cart {options} --may 'use:cart*' --stop-after 1s -- sleep 600")
    inside = "podman exec muster-cart-0 /usr/bin/muster"
    host.run(f"{inside} kv put cart/anna tea")
    refused = host.run(f"{inside} kv put bank 1 2>&1", code=6)
    expect("use" in refused and "program cart" in refused, f"the refusal is: {refused}")
    host.run("podman exec --user 1001 muster-cart-0 sh -c 'cat $MUSTER_TOKEN_FILE'", code=1)
    as_root = "podman exec --user 0 muster-cart-0 sh -c"
    host.run(f"{as_root} 'unset MUSTER_TOKEN_FILE; /usr/bin/muster kv get cart/anna'", code=6)
    started = "podman inspect --format '{{.Id}}' muster-cart-0"
    before = host.run(started)
    host.run("systemctl restart musterd")
    host.until(
        lambda: host.run(f"{inside} kv get cart/anna", code=None).strip() == "tea",
        READY_S,
        "the container does not reach the new daemon",
    )
    expect(host.run(started) == before, "the container has restarted")
    host.run("muster rm cart")


def _remove(hosts: Sequence[Container]) -> None:
    hosts[0].run("muster rm shop")
    each(hosts, _is_empty)


def _is_empty(host: Container) -> None:
    host.until(lambda: not host.run("podman ps --all --quiet"), READY_S, "a container is left")
