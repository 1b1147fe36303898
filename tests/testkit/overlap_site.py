"""A site with `start-first` on simulated hosts, and the operator who releases it."""

from __future__ import annotations

import pytest

from testkit import deployments
from testkit.overlap_hosts import OverlapHosts

VOLUME = 'data = "/srv/web"\n'
ROLLBACK = 'on-failure = "rollback"\n'
BAD = ({}, {}, {"app": "crashes 2"}, {"migrate": "crashes 2"}, {"migrate": "hangs 0"})
"""The behaviours of releases, of which most fail before their switch."""
FILE = """
[web]
network = "private"
healthy-within = "20s"
{head}
[[web.members]]
name = "db"
image = "localhost/db"
command = "x {db}"
[[web.members]]
name = "migrate"
image = "localhost/app"
command = "x {migrate}"
migration = true
[[web.members]]
name = "app"
image = "localhost/app"
command = "x {app}"
health = "127.0.0.1:80"
restart = "alone"
stop-after = "1m"
start-first = {first}
[[web.members]]
name = "nginx"
image = "localhost/nginx"
command = "x 0 good 0"
route = "web.test:80"
[[web.members]]
name = "worker"
image = "localhost/app"
command = "x {worker}"
restart = "alone"
[[web.members]]
name = "nightly"
image = "localhost/app"
command = "x {tag} good 1"
cron = "@yearly"
zone = "UTC"
"""
SINGLE = """
[web]
network = "private"
healthy-within = "20s"
{head}
[[web.members]]
name = "app"
image = "localhost/app"
command = "x {app}"
health = "127.0.0.1:80"
route = "web.test:80"
start-first = true
"""
"""The daemon stores a single container in this way."""


class Site(deployments.Deployments):
    def __init__(self, monkeypatch, directory, head="", seed=1, first="true", template=FILE):
        monkeypatch.setattr(deployments, "LedgerHosts", OverlapHosts)
        super().__init__(monkeypatch, seed=seed)
        self.template = template
        self.file = directory / "web.toml"
        self.settings = {"head": head, "first": first, "db": "0 good 0"}
        done = self.apply(1)
        assert done.code == 0, done
        self.observe()

    def write(self, tag, **behaviours):
        """`behaviours`: such as app="crashes 2"."""
        members = {"migrate": "good 2", "app": "good 2", "worker": "good 0"} | behaviours
        commands = {name: f"{tag} {each}" for name, each in members.items()}
        self.file.write_text(self.template.format(tag=tag, **self.settings, **commands))

    def apply(self, tag, *, at_step=lambda _: None, **behaviours):
        self.write(tag, **behaviours)
        return self.muster("apply", "--yes", str(self.file), at_step=at_step)

    def plan(self, tag):
        self.write(tag)
        return self.muster("apply", "--dry-run", str(self.file)).out

    def begin(self, tag, until, **behaviours):
        """Declare a release, whose command dies. Returns when the ledger has the line `until`."""
        self.write(tag, **behaviours)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("muster.scheduler.commands.apply._wait", lambda *_: 0)
            assert self.muster("apply", "--yes", str(self.file)).code == 0
        heap = self.hosts.heap
        heap.run_until(heap.now + 120.0, lambda: not until or until in self.hosts.ledger)
        assert not until or until in self.hosts.ledger

    def observe(self):
        """The answers that the visitor has got since the last call, and the lines of the ledger."""
        answers, ledger = self.hosts.answers, self.hosts.ledger
        self.hosts.answers, self.hosts.ledger = [], []
        changes = zip(answers, [0, *answers], strict=False)
        return [answer for answer, before in changes if answer != before], ledger

    def assert_only(self, tag):
        self.run(30.0)
        assert self.hosts.containers() == [f"app {tag}", "db 0", "nginx 0", f"worker {tag}"]
        assert self.hosts.answers[-1] == str(tag)
        assert self.ask("programs.list").programs[0].verdict in ("up", "rolled-back")

    def kill(self, member):
        (instance,) = self.hosts.instances.values()
        (container,) = (each for each in instance.containers if each.member.name == member)
        self.hosts.loop.call(container.kill)

    def make_worker_crash(self):
        """From now on, the worker of version 1 crashes, for example on a message in its queue."""
        self.hosts.crashing_worker = "1"
        self.kill("worker")
        self.run(5.0)

    def home(self):
        (instance,) = self.hosts.instances.values()
        return instance.host

    def epoch(self):
        (epoch,) = self.hosts.instances
        return epoch


def make_site(monkeypatch, tmp_path):
    """The function of a fixture."""
    sites = []

    def make(*args, **options):
        sites.append(Site(monkeypatch, tmp_path, *args, **options))
        return sites[-1]

    yield make
    for site in sites:
        site.hosts.loop.close()
