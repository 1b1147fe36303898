"""Ports as a resource, with the real commands and scheduler. The simulated hosts are the judge:
they refuse to bind a port twice, as a kernel does."""

from __future__ import annotations

import random

import pytest

from muster_protocol.base import features
from muster_simulator.machines.volumes import VolumeHosts
from testkit import deployments
from testkit.deployments import HOSTS, Deployments, LedgerHosts

pytestmark = pytest.mark.slow

STOP_S = 3.0


class BindingHosts(LedgerHosts):
    """Hosts for several programs, which take `STOP_S` to stop."""

    _write = VolumeHosts._write

    def __init__(self, seed):
        self.bound = {}
        """By epoch: pairs of an address and a port."""
        super().__init__(seed)

    def _launch(self, host, machine, effect):
        run = effect.run
        texts = run.task.container.publish if run.task.container else ()
        self.bound[run.epoch] = [f":{text}".split(":")[-3:-1] for text in texts]
        for address, port in self.bound[run.epoch]:
            for other, taken in (each for epoch in host.processes for each in self.bound[epoch]):
                is_apart = port != taken or (address and other and address != other)
                assert is_apart, f"{run.name} cannot bind port {port}"
        super()._launch(host, machine, effect)

    def _exit(self, *args):
        self.heap.at(STOP_S, super()._exit, *args)


class Site(Deployments):
    def __init__(self, monkeypatch, seed=1):
        monkeypatch.setattr(deployments, "LedgerHosts", BindingHosts)
        super().__init__(monkeypatch, seed=seed)
        self._versions = 0

    def put(self, name, port, options="", *, behaviour="good", image="--image x.test/a:1", code=0):
        self._versions += 1
        line = f"run --name {name} --replace --port http={port} --health 127.0.0.1:1 {image}"
        return self.do(f"{line} {options} -- x {self._versions} {behaviour}", code)

    def do(self, line, code=0):
        outcome = self.muster(*line.split())
        assert code in (None, outcome.code), outcome.stderr
        return outcome.stdout.decode() + outcome.stderr

    def places(self):
        hosts = self.hosts
        return {process.copy[0]: hosts.names[host.node] for host, process in hosts.running()}

    def disks_with(self, name):
        return [
            self.hosts.names[x.node] for x in self.hosts.hosts if name in self.hosts.disks[x.node]
        ]


@pytest.fixture
def site(monkeypatch):
    return Site(monkeypatch)


def test_placement_move_and_explain_know_a_taken_port(site):
    site.put("one", "8000-8099", "--on h0")
    site.put("two", 8080, "--prefer h0,h1")
    site.put("udp", "8080/udp", "--prefer h0,h1")
    assert site.places() == {"one": "h0", "two": "h1", "udp": "h0"}
    assert "one has port 8080/tcp there" in site.do("explain two")
    assert "one has port 8080/tcp there" in site.do("move two --to h0", 8)


def test_programs_of_one_decision_get_different_hosts_and_the_surplus_waits(site):
    for host in HOSTS:
        site.do(f"drain {host}")
    for name in "abcd":
        site.put(name, 80, "--detach")
    for host in HOSTS:
        site.do(f"undrain {host}")
    site.run(20)
    before = site.places()
    assert sorted(before.values()) == list(HOSTS)
    assert "no other host can run it" in site.do("ps")
    site.do(f"rm {min(before)}")
    site.run(20)
    assert sorted(site.places().values()) == list(HOSTS)


def test_ports_on_own_addresses_share_a_host(site):
    for n in (1, 2):
        site.put(f"s{n}", f"192.0.2.{n}:80:80", f"--on h0 --address 192.0.2.{n}/24")
    assert "s1 has port 80/tcp" in site.put("all", 80, "--on h0", code=1)
    assert "192.0.2.1 belongs to s1" in site.put("guest", "192.0.2.1:81:80", code=2)


def test_a_port_and_a_check_on_the_own_address_allow_a_rollback_of_the_volume(site):
    options = "--address 192.0.2.1/24 --data /srv/web --on-failure rollback"
    site.put("web", "192.0.2.1:80:80", f"{options} --health 192.0.2.1:80")


@pytest.mark.parametrize("options", ["", "--data /srv/web"])
def test_a_waiting_program_does_not_take_the_port_during_a_deployment(site, options):
    site.put("web", 80, f"--on h0 {options}")
    site.put("a", 80, "--on h0", code=1)
    site.put("web", 80, f"--on h0 {options}", behaviour="crashes", code=1)
    site.put("web", 80, f"--on h0 {options}")
    assert site.places() == {"web": "h0"}


@pytest.mark.parametrize("is_released", [False, True])
def test_an_outdated_instance_has_its_old_port_and_not_the_new_one(site, monkeypatch, is_released):
    if is_released:  # its allocation lists no ports
        monkeypatch.setattr(features, "PORTS", features.Feature("unknown", 99))
    site.put("web", 80, "--on h0")
    site.put("web", 81, "--on h0", behaviour="refused", code=1)
    site.put("old", 80, "--prefer h0,h1")
    site.put("new", 81, "--prefer h0,h1")
    assert site.places() == {"web": "h0", "old": "h1", "new": "h0"}


def test_a_program_waits_for_the_port_of_one_that_is_stopping(site):
    site.put("one", 80, "--on h0")
    site.client.programs.remove("one")
    site.put("two", 80, "--on h0")


@pytest.mark.parametrize("hosts", [("h0", "h1"), ("h1", "h0")])
def test_only_one_of_two_drained_programs_stops_for_the_last_free_port(site, hosts):
    site.put("a", 80, "--prefer h0")
    site.put("b", 80, "--prefer h1")
    for host in hosts:
        site.ask("hosts.drain", node=host)
        site.run(2.5)
    site.run(30)
    assert sorted(site.places().values()) == [hosts[1], "h2"]


def test_commands_avoid_each_other_but_may_share_a_port(site):
    site.put("a", 80, "--on h0", image="")
    site.put("b", 80, "--prefer h0,h1", image="")
    site.put("c", 80, "--on h0", image="")
    site.do("restart a")
    assert site.places() == {"a": "h0", "b": "h1", "c": "h0"}
    site.put("container", 80, "--on h0", code=1)


@pytest.mark.parametrize("notice_s", [0, 20])
def test_a_failover_succeeds_after_the_port_was_taken_beside_the_replica(site, notice_s):
    site.put("web", 80, "--data /srv/web --prefer h0,h1")
    site.run(20)
    assert site.disks_with("web") == ["h0", "h1"]
    site.hosts.full_until[site.hosts.hosts[2].node] = 0 if notice_s else site.hosts.heap.now + 15
    site.put("other", 80, "--on h1")
    site.run(notice_s)
    assert ("h2" in site.disks_with("web")) == bool(notice_s)
    site.hosts.reboot(site.hosts.hosts[0], 1000)
    site.hosts.elect(site.hosts.hosts[1])
    site.run(60)
    assert site.places() == {"web": "h2", "other": "h1"}


def test_replicas_and_rollbacks_work_if_the_port_is_taken_on_all_other_hosts(site):
    site.put("a", 80, "--on h1")
    site.put("b", 80, "--on h2")
    options = "--data /srv/web --on-failure rollback"
    site.put("web", 80, options)
    site.run(20)
    assert len(site.disks_with("web")) == 2
    site.put("web", 80, options)
    good = site.running()
    site.put("web", 80, options, behaviour="crashes", code=1)
    site.run(30)
    assert site.running() == good


@pytest.mark.parametrize("seed", range(3))
def test_no_port_is_bound_twice_under_random_commands_and_faults(monkeypatch, seed):
    rng = random.Random(seed)
    site = Site(monkeypatch, seed)
    for _ in range(30):
        name = rng.choice("abcde")
        host = rng.choice(site.hosts.hosts)
        port = rng.choice(("80", "81", "127.0.0.1:80:80", "127.0.0.2:80:80"))
        action = rng.randrange(8)
        if action == 0 and name in site.hosts.stored().programs:
            site.client.programs.remove(name)
        elif action == 1 and host is not site.hosts.leader.host:
            site.hosts.reboot(host, 15)
            site.run(20)
        elif action == 2:
            site.hosts.elect()
            site.run(2)
        elif action == 3:
            site.do(f"move {name}", None)
        else:
            behaviour = rng.choice(("good", "good", "crashes", "refused"))
            site.put(name, port, f"--detach --replicas {rng.randint(1, 2)}", behaviour=behaviour)
        site.run(rng.choice((0, 1, 8)))
    assert len(site.hosts.bound) > 5
