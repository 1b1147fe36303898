"""The playbook of docs/operating/ansible.md, run over SSH from the last of four hosts."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from systemd.builds import ROOT
from systemd.cluster import each, install
from systemd.containers import Container
from systemd.journey import CONFIG, expect, installed
from systemd.report import Report

PACKAGES: Final = (
    "ansible-core",
    "openssh-server",
    "python3-apt",
    "xz-utils",
    "sudo",
    "python3-cffi-backend",
)
"""debootstrap does not find the last one, which others need by a virtual name."""

PLAYBOOK: Final = "/root/muster.yml"
PREPARE: Final = """set -e; cd /root
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
muster keys generate secret
echo tea >password
ansible-vault encrypt --vault-password-file password secret
"""


def playbook(report: Report, hosts: Sequence[Container], first: Path, second: Path) -> None:
    """Run all steps. Errors: Failed."""
    step = report.step
    *three, controller = hosts
    step("boot four hosts", lambda: each(hosts, lambda host: host.boot()))
    step("write the page's files", lambda: _prepare(controller, hosts, first))
    step("the playbook creates a cluster", lambda: _play(controller, three))
    three[0].run("muster run --name app -- sh -c 'echo started; exec sleep 10000'")
    changes = step("a second run changes nothing", lambda: _play(controller, three))
    expect(changes == 0, f"{changes} changes")
    step("it upgrades, and adds a host", lambda: _grow(controller, hosts, second))
    step("it refuses a wrong setting", lambda: _mistype(controller, three[0]))
    expect(three[0].run("muster logs app").count("started") == 1, "the program has restarted")


def _prepare(controller: Container, hosts: Sequence[Container], package: Path) -> None:
    page = (ROOT / "docs/operating/ansible.md").read_text()
    (text,) = re.findall(r"```yaml\n(.*?)```", page, flags=re.DOTALL)
    controller.write(PLAYBOOK, text)
    controller.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
    install(controller, package)
    controller.run(f"cp {controller.take(package)} /root/muster.deb")
    controller.run(PREPARE)
    for host in hosts:
        host.write("/etc/apt/sources.list", "")  # there is no network
        host.write("/root/.ssh/authorized_keys", controller.read("/root/.ssh/id_ed25519.pub"))


def _play(controller: Container, hosts: Sequence[Container], *, code: int = 0) -> int:
    """Returns the number of changes."""
    lines = [f"{host.name} ansible_host={host.address}" for host in hosts]
    controller.write("/root/inventory", "\n".join(["[muster]", *lines]))
    command = f"ansible-playbook -i /root/inventory --vault-password-file /root/password {PLAYBOOK}"
    output = controller.run(command, code=code, timeout_s=600)
    return sum(map(int, re.findall(r"changed=(\d+)", output)))


def _grow(controller: Container, hosts: Sequence[Container], package: Path) -> None:
    before = installed(hosts[0])
    controller.run(f"cp {controller.take(package)} /root/muster.deb")
    _play(controller, hosts)
    for host in hosts:
        expect(installed(host) != before, f"{host.name} has the old package")
    status = json.loads(controller.run("muster status --json"))
    expect(status["members_total"] == len(hosts), f"the new host has not joined: {status}")


def _mistype(controller: Container, host: Container) -> None:
    before = host.read(CONFIG)
    controller.write(PLAYBOOK, controller.read(PLAYBOOK).replace("users =", "usres ="))
    _play(controller, [host], code=2)
    expect(host.read(CONFIG) == before, "the wrong file was written")
