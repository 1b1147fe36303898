"""A newcomer's path: a laptop follows "First cluster", "Two sites" and the checklist.

The laptop reaches no registry, so the two base images are made of Debian's Caddy and Python. The
servers have their packages already: `systemd/test_hosts_setup.py` begins with bare ones.
"""

import shutil

from acceptance.page_reader import Reader, sections
from acceptance.project.source import make_python_image
from hostkit import images
from muster.health.doctor.production import PRODUCTION_CHECKS
from systemd.servers import Laptop
from testkit.releases import ROOT
from testkit.transcripts import READ_ONLY_COMMANDS

PAGES = ("first-cluster", "two-sites", "production-checklist")
READS = rf"{READ_ONLY_COMMANDS.pattern}|.* muster doctor|muster where \w+|curl (?!.* -d ).*"


def open_items(host):
    findings = host.json("muster doctor --production --backups /var/backups/muster")["findings"]
    return set(PRODUCTION_CHECKS) - {each["check"] for each in findings if each["verdict"] == "OK"}


def test_a_newcomer_sees_what_the_first_pages_show(lab):
    laptop = Laptop(lab)
    cluster = laptop.rent(["web1", "web2", "web3"], package=True)
    first = cluster[0]
    laptop.host.write("/root/.curlrc", "no-progress-meter\nmax-time = 10\n")
    make_python_image(laptop.host, "docker.io/library/python:3.13-alpine")
    images.load([laptop.host], images.CADDY)
    reader = Reader(lab, cluster, ignored=r"^muster: .*\n", repeated=READS)
    shutil.copytree(ROOT / "examples/two-sites", reader.directory, dirs_exist_ok=True)

    for section in (each for page in PAGES for each in sections(f"docs/start/{page}.md")):
        for step in reader.steps(section):
            if step.loses:
                cluster.named(step.host).cut_power()
            else:
                reader.type(laptop.host, step)
        for host in cluster:
            if not host.is_up:
                host.boot()
                cluster.await_healthy()

    assert open_items(first) == {"alerts", "alert-ping", "backup"}
    first.configure("alerts", command=["/bin/true"], ping_url="http://127.0.0.1:7412/healthz")
    first.run("muster config reload && muster backup /var/backups/muster")
    first.run("systemctl disable muster-worker")
    assert open_items(first) == {"boot"}
