"""A newcomer's path: `make acceptance NAME=tutorial`, as root.

Three booted hosts follow "First cluster", "Two sites" and the production checklist, and must print
what these pages show. A `console` block names the host of each command. A block of `sh` runs on
each host, and one of `toml` is the section [worker] of each. The hosts reach no registry, so the
two base images are made of Debian's Caddy and Python.
"""

from __future__ import annotations

import argparse
import json
import re
import shutil
import sys
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Final

from acceptance.catalog import require
from acceptance.site.hosts import PACKAGES
from muster.health.doctor.production import PRODUCTION_CHECKS
from systemd import debian_images
from systemd.builds import ROOT
from systemd.cluster import each, install
from systemd.containers import NETWORK, Container
from systemd.images import CONTAINERS_CONF
from systemd.journey import CONFIG, SECRET, expect, is_healthy
from systemd.parts import Part
from systemd.report import Report
from systemd.runner import build_and_run, run_inside
from systemd.stack_hosts import add_podman_disk, boot
from testkit.page_files import BLOCK
from testkit.transcripts import PASTE, READ_ONLY_COMMANDS, RETRY_TIMEOUT_S, Step, matches, steps_of

PAGES: Final = ("first-cluster", "two-sites", "production-checklist")
SHOWN_NETWORK: Final = "192.0.2"
PROJECT: Final = "/root/two-sites"
SHELL: Final = f"cd {PROJECT}; export HOME=/root BUILDAH_ISOLATION=chroot"
COMMAND_TIMEOUT_S: Final = 300.0

READS: Final = re.compile(rf"{READ_ONLY_COMMANDS.pattern}|muster where \w+|curl (?!.* -d ).*")
"""A reader repeats these until they print what the page shows."""

PROGRESS: Final = re.compile(r"^muster: .*\n", re.MULTILINE)

PYTHON_IMAGE: Final = r"""
set -e
mkdir -p /srv/base/bin /srv/base/tmp && cp /bin/busybox /srv/base/bin
chroot /srv/base /bin/busybox --install -s /bin
libraries=$(ldd /usr/bin/python3 /usr/lib/python3.11/lib-dynload/*.so |
    grep -o '/[^ ]* (0x' | cut -d' ' -f1 | sort -u)
tar -ch /usr/bin/python3 /usr/lib/python3.11 $libraries | tar -xC /srv/base
tar -cC /srv/base . | podman import --quiet - docker.io/library/python:3.13-alpine
"""


def provision(hosts: Sequence[Container], package: Path) -> None:
    project = shutil.copytree(ROOT / "examples/two-sites", package.parent / "two-sites")
    names = "".join(f"{host.address} {host.name}\n" for host in hosts)

    def one(host: Container) -> None:
        add_podman_disk(host)
        host.share(project, PROJECT)
        host.write("/etc/hosts", f"127.0.0.1 localhost\n{names}")
        host.write("/etc/resolv.conf", "nameserver 127.0.0.1\n")
        host.write("/etc/containers/containers.conf", CONTAINERS_CONF)
        host.write("/root/.curlrc", "no-progress-meter\nmax-time = 10\n")
        boot(host)
        install(host, package)

    each(hosts, one)
    hosts[0].run(PYTHON_IMAGE)
    debian_images.load(hosts[:1], debian_images.CADDY, package.parent)


def follow(hosts: Sequence[Container], section: str) -> None:
    """Do what a section says, and then boot the hosts that it has switched off. Errors: Failed."""
    by_name = {host.name: host for host in hosts}
    dead = []
    for block in BLOCK.finditer(section):
        for host in hosts:
            if block[1] == "sh":
                host.run(f"set -e\n{block[2]}")
            elif block[1] == "toml":
                others, _, _ = host.read(CONFIG).partition("\n[worker]")
                host.write(CONFIG, f"{others}\n{block[2]}")
        for step in steps_of(block[0]):
            host = by_name[step.host]
            if step.loses:
                host.cut_power()
                dead.append(host)
            else:
                type_command(host, step, founder=hosts[0])
    for host in dead:
        boot(host)
        is_healthy(host, voters=len(hosts))


def type_command(host: Container, step: Step, *, founder: Container) -> None:
    command = step.command
    shown = step.shown
    if shown and shown[0].endswith(PASTE):
        host.write("/root/pasted", founder.read(SECRET))
        command += " </root/pasted"
        shown = shown[1:]
    deadline = time.monotonic() + (RETRY_TIMEOUT_S if READS.fullmatch(command) else 0.0)
    while True:
        printed = host.run(f"{SHELL}; {command}\necho :$?", timeout_s=COMMAND_TIMEOUT_S)
        output, _, code = printed.rpartition(":")
        if int(code) == step.exit_code and matches(shown, PROGRESS.sub("", output)):
            return
        expect(time.monotonic() < deadline, f"{command} ended with {int(code)}: {output}")
        time.sleep(1.0)  # before the command is repeated


def check_doctor(host: Container) -> None:
    """The pages have set up all but alerts and backups."""

    def open_items() -> set[str]:
        report = host.run("muster doctor --production --backups /var/backups/muster --json")
        findings = json.loads(report)["findings"]
        return set(PRODUCTION_CHECKS) - {f["check"] for f in findings if f["verdict"] == "OK"}

    expect((found := open_items()) == {"alerts", "alert-ping", "backup"}, f"it names {found}")
    alerts = '[alerts]\ncommand = ["/bin/true"]\nping_url = "http://127.0.0.1:7412/healthz"\n'
    host.write(CONFIG, host.read(CONFIG) + alerts)
    host.run("muster config reload && muster backup /var/backups/muster")
    host.run("systemctl disable muster-worker")
    expect((found := open_items()) == {"boot"}, f"it names {found}")


def tutorial(report: Report, hosts: Sequence[Container], package: Path) -> None:
    """Run all steps. Errors: Failed."""
    report.step("three hosts get the package", lambda: provision(hosts, package))
    for page in PAGES:
        text = (ROOT / f"docs/start/{page}.md").read_text(encoding="utf-8")
        for section in filter(BLOCK.search, text.replace(SHOWN_NETWORK, NETWORK).split("\n## ")):
            report.step(f"{page}: {section.splitlines()[0]}", partial(follow, hosts, section))
    report.step("the doctor names what is left to do", lambda: check_doctor(hosts[0]))


PART: Final = Part(
    tutorial,
    numbers=(1, 2, 3),
    names=("web1", "web2", "web3"),
    packages=PACKAGES,
    added=("curl", "nftables"),
    fill_cache=debian_images.programs_tree,
)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--inside", nargs=2, type=Path, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.inside:
        return run_inside(PART, *args.inside)
    require("tutorial")
    return build_and_run(PART, "acceptance.tutorial")


if __name__ == "__main__":
    sys.exit(main())
