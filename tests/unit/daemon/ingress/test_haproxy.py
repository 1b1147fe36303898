"""The commands for HAProxy, against a model of its runtime API."""

import random

import pytest

from muster.ingress.haproxy import Slots
from muster.ingress.haproxy_config import SLOTS
from muster_protocol.control.routes import BackendRow, BackendsResult, RouteRow


def table(nodes=("n1", "n2", "n3"), **hosts):
    rows = [
        RouteRow(
            name=name,
            program=name,
            member="",
            port=80,
            backends=[BackendRow(node=f"n{n}", host=f"10.0.0.{n}", port=80) for n in numbers],
        )
        for name, numbers in hosts.items()
    ]
    return BackendsResult(routes=rows, nodes=list(nodes))


class Model:
    def __init__(self):
        self.entries = {"bank": "0"}
        self.servers = {}
        self.enabled = set()
        self.served = set()

    @property
    def map(self):
        start = f"{self.entries['bank']}route:"
        return {key[len(start) : -1]: x for key, x in self.entries.items() if key.startswith(start)}

    def run(self, commands):
        for command in commands:
            match command.split():
                case ["del", "map", _, name]:
                    del self.entries[name]
                case [verb, "map", _, name, slot]:
                    assert (name in self.entries) == (verb == "set")
                    self.entries[name] = slot
                case ["add", "server", server, address, *_]:
                    assert server not in self.servers
                    self.servers[server] = address
                case [verb, "server", server] if server.endswith("/none"):
                    assert any(each.startswith(server[:-4]) for each in self.enabled)
                    (self.served.add if verb == "disable" else self.served.remove)(server[:-5])
                case ["enable", "server", server]:
                    self.enabled.add(server)
                case ["disable", "server", server]:
                    self.enabled.remove(server)
                case _:
                    raise AssertionError(command)
        assert self.served == {each.partition("/")[0] for each in self.enabled}

    def routes(self, kind):
        return {
            name: {self.servers[each] for each in self.enabled if f"{kind}{slot}/" in each}
            for name, slot in self.map.items()
        }


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.slow
def test_each_name_leads_to_its_backends_only_also_in_a_reused_slot(seed):
    rng = random.Random(seed)
    slots = Slots(wait_s=1)
    model = Model()
    for now in range(SLOTS):
        hosts = {name: rng.sample("123", rng.randrange(3)) for name in rng.sample("abcdefgh", 4)}
        model.run(slots.follow(table(**hosts), now, {}))
        wanted = {name: {f"10.0.0.{n}:80" for n in numbers} for name, numbers in hosts.items()}
        assert model.routes("reads") == model.routes("writes") == wanted
        if rng.random() < 0.2:
            model.run(slots.hold(now))
            assert not model.enabled


def test_a_slot_is_not_reused_while_requests_may_wait_in_it():
    slots = Slots(wait_s=60)
    model = Model()
    model.run(slots.follow(table(**{f"n{n}": "" for n in range(SLOTS)}), 0, {}))
    model.run(slots.follow(table(new="1"), 1, {}))
    assert model.map == {"new": "stopped"}
    model.run(slots.follow(table(new="1"), 200, {}))
    assert model.routes("reads") == {"new": {"10.0.0.1:80"}}


def test_only_the_connections_to_a_host_without_a_lease_are_closed():
    slots = Slots(wait_s=60)

    def closed(now, **fields):
        commands = slots.follow(table(**fields), now, {})
        return {each.split("/")[1] for each in commands if each.startswith("shutdown")}

    assert not closed(0, shop="12")
    assert not closed(1, shop="", nodes=["n2"])
    assert closed(9, shop="", nodes=["n2"]) == {"10.0.0.1-80"}
    assert not closed(10, shop="", nodes=["n2"])
