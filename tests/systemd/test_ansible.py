"""The playbook of docs/operating/ansible.md, run over SSH from the last of four hosts."""

import re

from hostkit import packages
from hostkit.booted import CONFIG
from hostkit.systems import MINIMAL
from systemd.admin import installed, output_of
from testkit.releases import ROOT

SYSTEM = MINIMAL.having("ansible-core", "openssh-server", "python3-apt", "xz-utils", "sudo")

PLAYBOOK = "/root/muster.yml"
PREPARE = """set -e; cd /root
ssh-keygen -q -t ed25519 -N '' -f .ssh/id_ed25519
muster keys generate secret
echo tea >password
ansible-vault encrypt --vault-password-file password secret
"""


def play(controller, hosts, package, *, code=0):
    """Returns the number of changes."""
    controller.run(f"mv {controller.take(package)} /root/muster.deb")
    lines = [f"{host.name} ansible_host={host.address}" for host in hosts]
    controller.write("/root/inventory", "\n".join(["[muster]", *lines]))
    command = f"ansible-playbook -i /root/inventory --vault-password-file /root/password {PLAYBOOK}"
    counts = re.findall(r"changed=(\d+)", controller.run(command, code=code))
    assert len(counts) == len(hosts)
    return sum(map(int, counts))


def test_the_playbook_creates_upgrades_and_extends_a_cluster(lab):
    first, second = packages.current(1), packages.current(2)
    *founders, controller = hosts = lab.booted(4, system=SYSTEM, package=False)
    page = (ROOT / "docs/operating/ansible.md").read_text()
    (playbook,) = re.findall(r"```yaml\n(.*?)```", page, flags=re.DOTALL)
    controller.write(PLAYBOOK, playbook)
    controller.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\n")
    controller.install(first)
    controller.run(PREPARE)
    for host in hosts:
        host.write("/root/.ssh/authorized_keys", controller.read("/root/.ssh/id_ed25519.pub"))
        host.run("systemctl start ssh")

    play(controller, founders, first)
    hosts.run("muster run --name app -- sh -c 'echo started; exec sleep 10000'")
    assert play(controller, founders, first) == 0

    before = installed(controller)
    play(controller, hosts, second)
    assert before not in map(installed, hosts)
    assert controller.json("muster status")["members_total"] == len(hosts)

    settings = hosts[0].read(CONFIG)
    controller.write(PLAYBOOK, playbook.replace("users =", "usres ="))
    play(controller, hosts[:1], second, code=2)
    assert hosts[0].read(CONFIG) == settings
    assert output_of(hosts[0], "app") == ["started"]
