"""Booted hosts run every command of the runbooks in docs/operating, and print what they show."""

import re

import pytest

from acceptance.page_reader import SHOWN_NETWORK, Reader
from hostkit.host import Service
from hostkit.network import NETWORK
from hostkit.systems import MINIMAL
from testkit.releases import ROOT
from testkit.transcripts import READ_ONLY_COMMANDS, steps_of

DOCS = ROOT / "docs/operating"
FOUNDING = "manual-setup"
TOGETHER = [
    ["manual-maintenance", "monitoring"],
    ["backup", "../reference/backup-details", "recovery", "cluster-secret", "upgrade", "discovery"],
]
"""Pages that run one after the other on the same hosts. Each finds a cluster of web1, web2 and web3
that works. Only the last may leave another one."""

WITH_SSH = MINIMAL.having("openssh-server", "openssh-client").after("""
ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519
cp /root/.ssh/id_ed25519.pub /root/.ssh/authorized_keys
echo "* $(cat /etc/ssh/ssh_host_ed25519_key.pub)" >/root/.ssh/known_hosts
systemctl enable ssh
""")


def text_of(page):
    return (DOCS / f"{page}.md").read_text(encoding="utf-8").replace(SHOWN_NETWORK, NETWORK)


@pytest.mark.parametrize("pages", TOGETHER, ids=lambda pages: pages[0])
def test_runbooks_do_what_they_say(lab, pages):
    hosts = lab.booted(["web1", "web2", "web3", "web4"], system=WITH_SSH)
    names = "".join(f"{host.address} {host.name}\n" for host in hosts)
    for host in hosts:
        host.write("/etc/hosts", f"127.0.0.1 localhost\n{names}")
    reader = Reader(lab, hosts, ignored="(?!)", repeated=READ_ONLY_COMMANDS.pattern)

    for text in map(text_of, (FOUNDING, *pages)):
        for step in steps_of(text):
            host = hosts.named(step.host)
            if step.loses == "power":
                host.cut_power()
            elif step.loses == "disk":  # the one with its state
                host.kill(Service.DAEMON)
                host.run("rm -r /var/lib/muster")
            else:
                reader.type(host, step)


def test_every_command_of_a_runbook_is_run():
    """A block of another kind would not be: those may hold output or files, and no command."""
    run = [page for pages in TOGETHER for page in pages]
    runbooks = {path.stem for path in DOCS.glob("*.md") if "```console" in text_of(path.stem)}
    assert runbooks == {FOUNDING, *(page for page in run if "/" not in page)}
    for page in run:
        for kind, block in re.findall(r"```(\w*)\n(.*?)```", text_of(page), flags=re.DOTALL):
            commands = re.findall(r"^(?:\$ |# )?(?:muster|systemctl) .*$", block, re.MULTILINE)
            assert kind == "console" or not commands, (page, commands)
