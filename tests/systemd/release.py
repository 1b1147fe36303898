"""One release of Debian, from `make release` to the purge, as docs/operating/install.md says.

A fourth host builds the release, and serves its apt source. It has the packages of the lock in a
directory, in place of an index.
"""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from systemd import stack_hosts, workload
from systemd.builds import QUICK, ROOT, pack_working_tree
from systemd.cluster import each, set_up
from systemd.containers import Container, join_bridge
from systemd.images import IMAGE, MAKE_IMAGE
from systemd.journey import CONFIG, READY_S, STATE, expect, installed, is_healthy, purged
from systemd.report import Report
from systemd.workload import SERVICE, VOLUME, Client

PACKAGES: Final = (
    *stack_hosts.PACKAGES,
    *("nftables", "curl", "unattended-upgrades"),
    *("git", "make", "gcc", "libc6-dev", "python3-venv", "gpg", "gpg-agent"),
)

BUILD_TIMEOUT_S: Final = 900.0
KEY: Final = "maintainer@example.org"
CHECKOUT: Final = f"""set -e
mkdir /root/muster && cd /root/muster && tar -x --no-same-owner -f /root/tree.tar
git init -q && git add . && git -c user.name=maintainer -c user.email={KEY} commit -qm release
gpg --batch --passphrase= --quick-generate-key {KEY} ed25519 sign
"""
FILES: Final = "/root/muster/dist/release"
PROGRAMS: Final = ("service", "tally", "web")


def release(report: Report, machines: Sequence[Container], wheels: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    builder, *hosts = machines
    first, *others = hosts
    join_bridge()
    builder.share(wheels, "/srv/wheels")
    each(hosts, stack_hosts.add_podman_disk)
    step("boot four hosts", lambda: each(machines, stack_hosts.boot))
    step("make release on one", lambda: _build(builder))
    step("the others install from its apt source", lambda: _install(builder, hosts))
    step("muster init on one, muster join on the others", lambda: set_up(hosts))
    step("start the workers", lambda: each(hosts, _start_worker))
    step(f"a service with data, an agent and a container on {first.name}", lambda: _run(first))
    clients = [Client(kind, workload.gateways(others)) for kind in ("store", "agent")]
    clients.append(Client("service", [SERVICE]))
    step("write, and wait for the replicas", lambda: _write(first, others, clients))
    step(f"cut the power of {first.name}", lambda: _fail_over(first, others))
    for client in clients:
        step(f"the {client.kind} has all its data", client.check_data)
    step(f"boot {first.name} again", lambda: _come_back(first))
    step("apt-get purge on each", lambda: _purge(hosts))


def make(builder: Container, target: str) -> None:
    """Build from the working tree, on a host with `PACKAGES` and /srv/wheels."""
    with tempfile.TemporaryDirectory() as directory:
        archive = Path(directory) / "tree.tar"
        pack_working_tree(archive)
        builder.take(archive)
    builder.write("/etc/pip.conf", "[global]\nno-index = true\nfind-links = /srv/wheels\n")
    builder.run(CHECKOUT)
    quick = " ".join(f"{name}={value}" for name, value in QUICK.items())
    builder.run(f"{quick} make -C /root/muster {target}", timeout_s=BUILD_TIMEOUT_S)


def _build(builder: Container) -> str:
    make(builder, f"release KEY={KEY}")
    builder.run(f"systemd-run busybox httpd -f -h {FILES}/apt")
    builder.run(f"cd {FILES} && gpg --verify SHA256SUMS.asc && sha256sum --check SHA256SUMS")
    pip = "/root/muster/.venv/bin/pip"
    builder.run(f"{pip} install --dry-run --ignore-installed --no-deps {FILES}/*.whl")
    builder.run(f"dpkg-deb --extract {FILES}/*.deb /root/unpacked")
    # Without the system's packages, which could stand in for a missing one
    home = "/root/unpacked/usr/lib/muster"
    builder.run(f"echo include-system-site-packages = false >>{home}/pyvenv.cfg")
    builder.run(f"{pip} --python {home}/bin/python3 check")
    return " ".join(builder.run(f"ls {FILES}").split())


def _install(builder: Container, hosts: Sequence[Container]) -> str:
    page = (ROOT / "docs/operating/install.md").read_text()
    (commands,) = re.findall(r"```sh\nsource=\S+\n(.*?)```", page, flags=re.DOTALL)
    script = f"set -e; rm /etc/apt/sources.list; source=http://{builder.address}\n{commands}"
    each(hosts, lambda host: host.run(script))
    python = hosts[0].run("/usr/lib/muster/bin/python3 --version").strip()
    return f"{installed(hosts[0])} with {python}"


def _start_worker(host: Container) -> None:
    stack_hosts.allow(host, stack_hosts.ALLOWED)
    host.run(MAKE_IMAGE)
    workload.start_gateway(host)


def _run(host: Container) -> None:
    workload.run_service(host, has_volume=True)
    host.run(f"muster run /opt/tally.py --prefer {host.name}")
    options = f"--image {IMAGE} --port http=8081:80 --prefer {host.name}"
    host.run(f"muster run --name web {options} -- httpd -f -h /")
    for name in PROGRAMS:
        expect(host.name in host.run(f"muster where {name}"), f"{name} runs elsewhere")
    expect("synced in C" in host.run("muster info"), "the library in C does not load")


def _write(holder: Container, others: Sequence[Container], clients: Sequence[Client]) -> None:
    """A power cut loses what was written to a volume after its last snapshot."""
    holder.until(lambda: all(len(each.ledger) >= 20 for each in clients), READY_S, "no replies")
    for client in clients:
        client.close()
        client.check_requests()
    read = f"cat {VOLUME}/numbers"
    written = holder.run(read)

    def is_replicated() -> bool:
        return all(host.run(read, code=None) == written for host in others)

    holder.until(is_replicated, READY_S, "the replicas are behind")


def _fail_over(gone: Container, others: Sequence[Container]) -> str:
    asked = others[0]
    began = time.monotonic()
    gone.cut_power()

    def answers(url: str) -> bool:
        return asked.run(f"curl -sfm 1 -o /dev/null {url} && echo yes", code=None) == "yes\n"

    asked.until(lambda: answers(f"{SERVICE}/service/"), 2 * READY_S, "no service")
    urls = [f"{host.address}:8081/bin/busybox" for host in others]
    asked.until(lambda: any(map(answers, urls)), READY_S, "no container")
    asked.run("muster call tally Read")
    return f"all three answer after {time.monotonic() - began:.1f} s"


def _come_back(host: Container) -> str:
    stack_hosts.boot(host)
    return is_healthy(host, voters=3)


def _purge(hosts: Sequence[Container]) -> None:
    for host in hosts:
        settings = host.read(CONFIG)
        host.run("apt-get purge -y muster")
        left = [path for path in ("/etc/muster", STATE, "/usr/lib/muster") if host.has(path)]
        expect(not left, f"left on {host.name}: {left}")
        expect(host.read(f"{purged(host)}/muster.toml") == settings, "the settings are lost")
        expect(not host.run("podman ps --all --quiet"), "a container is left")
