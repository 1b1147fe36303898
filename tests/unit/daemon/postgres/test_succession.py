"""An early failover is safe: the store guards Patroni's keys, and the successor waits its time."""

from __future__ import annotations

import functools
import json
import socket
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from muster.control.requests import Caller
from muster.postgres.handlers.stored import StoredDatabase
from muster.postgres.server import keys as keys_module
from muster.postgres.server.adapter import Adapter
from muster.postgres.server.keys import Keys, Unmet
from muster_protocol.base.wire.membership import MemberState
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres.generations import Report, patroni_key
from muster_protocol.programs.postgres.listing import Listing
from muster_protocol.programs.postgres.succession import why_not_write
from muster_protocol.programs.postgres.supervision import messages as m
from muster_protocol.store.commands import Put
from testkit.database_site import DatabaseSite

SERVER = Caller(1, 1, 1, kind="program", name="db")
STRICT = {"synchronous_mode": True, "synchronous_mode_strict": True}
TIMING = {"ttl": 20, "loop_wait": 2, "retry_timeout": 5}


def sync(leader, standby):
    return json.dumps({"leader": leader, "sync_standby": standby})


class Servers:
    """h0 leads, and h1 is its synchronous standby. The requests go to the real handlers."""

    def __init__(self, monkeypatch):
        self.site = DatabaseSite(monkeypatch)
        self.generation = self.site.hosts.stored().databases["db"].generation
        self.write(self.listing().content("sync")["leader"], "leader", "h0")
        self.write("h0", "sync", sync("h0", "h1"))

    def ask(self, host, method, **fields):
        node = self.site.daemon.node
        node.config = replace(node.config, node=replace(node.config.node, name=host))
        return self.site.ask(method, SERVER, name="db", **fields)

    def keys(self):
        return self.ask("h0", "patroni.keys", generation=self.generation)

    def listing(self):
        return keys_module.listing_of(self.keys())

    def write(self, host, key, text):
        """As Patroni does it, with the revision that it has just read."""
        expected = self.keys().keys.get(key, (0,))[0]
        fields = {"key": key, "value": text and PatroniValue(text), "expected": expected}
        self.ask(host, "patroni.write", generation=self.generation, **fields)

    def tries(self, host, key, text):
        try:
            self.write(host, key, text)
        except Refused:
            return False
        return True


@pytest.fixture
def servers(monkeypatch):
    return Servers(monkeypatch)


@pytest.mark.parametrize("primary_is_first", [True, False])
def test_a_living_primary_and_its_successor_never_both_win(servers, primary_is_first):
    """h1 has found itself in `sync`, and the key has ended early. If h0 now changed to h2, it could
    confirm commits that h1 lacks at its promotion."""
    servers.write("h1", "leader", None)
    steps = [("h0", "sync", sync("h0", "h2")), ("h1", "leader", "h1")]
    order = steps if primary_is_first else reversed(steps)
    assert [servers.tries(*step) for step in order] == [True, False]


@pytest.mark.parametrize(
    ("step", "other"),
    [
        (("h1", "leader", "h1"), ("sync", sync("h0", "h2"))),
        (("h0", "sync", sync("h0", "h2")), ("leader", "h1")),
    ],
)
def test_the_guard_holds_between_a_daemons_read_and_its_write(servers, monkeypatch, step, other):
    servers.write("h1", "leader", None)
    transact = StoredDatabase.transact

    async def after_the_other_write(self, *arguments):
        value = json.dumps({"value": other[1]}).encode()
        servers.site.hosts.change(Put(patroni_key("db", servers.generation, other[0]), value))
        return await transact(self, *arguments)

    monkeypatch.setattr(StoredDatabase, "transact", after_the_other_write)
    assert not servers.tries(*step)
    assert servers.listing().values[other[0]] == other[1]


@pytest.mark.parametrize(
    ("values", "is_allowed"),
    [
        ({}, False),
        ({"failover": '{"member": "h2"}'}, True),
        ({"failover": '{"member": "h1"}'}, False),
        ({"failover": '{"leader": "h0", "member": "h2"}'}, False),
        ({"sync": sync("h0", "h1,H2")}, True),
        ({"sync": "{}"}, True),
        ({"config": json.dumps(STRICT | {"pause": True})}, True),
        ({"config": "{}"}, True),
    ],
)
def test_only_an_operator_promotes_a_standby_that_may_lack_commits(values, is_allowed):
    listing = Listing({"config": json.dumps(STRICT), "sync": sync("h0", "h1"), **values})
    assert (not why_not_write(listing, "leader", "h2")) == is_allowed


def test_patroni_takes_a_guard_for_a_lost_race_and_gets_its_slots_after_a_won_one(servers):
    servers.write("h1", "leader", None)
    for host, member in {"h0": "{}", "h2": '{"api_url": "x"}'}.items():
        servers.write(host, f"members/{host}", member)
    events = []

    def acquire(host):
        def call(method, timeout_s, name, **fields):
            return servers.ask(host, method, **fields)

        keys = Keys(SimpleNamespace(call=call), "db", servers.generation, node=host)
        keys.read()
        with Adapter(keys, "db", events.append) as adapter:
            adapter.write("leader", PatroniValue(host, 20), {"prevExist": "false"})

    with pytest.raises(Unmet, match="may lack confirmed commits"):
        acquire("h2")
    acquire("h1")
    assert events == [m.KeyChanged(new_slots=["h2"])]


@pytest.mark.parametrize(("version", "leases"), [(8, {"h1": 10, "h2": 10}), (7, None)])
def test_an_ended_lease_is_reported_only_if_all_daemons_have_the_guards(servers, version, leases):
    site = servers.site
    site.ask("hosts.drain", node="h0", vote=False)
    site.daemon.run(5.0)
    site.daemon.node.cluster_version = lambda: version
    assert servers.keys().leases == leases


def ended_after_s(monkeypatch, *, node="h1", lease_s=2.5, cut_s=0, is_listening=False, **config):
    """Runs the real loop in virtual time, and returns the age at which the leader key ends."""
    now = 100.0
    with socket.socket() as port:
        port.bind(("127.0.0.1", 0))
        if is_listening:
            port.listen(99)
        member = {"conn_url": f"postgres://127.0.0.1:{port.getsockname()[1]}/x", "api_url": "x"}
        values = {"config": json.dumps(STRICT | TIMING | config), "sync": sync("h0", "h1")}
        keys = {key: (1, PatroniValue(text)) for key, text in values.items()}
        keys["members/h0"] = 1, PatroniValue(json.dumps(member))
        keys["leader"] = 1, PatroniValue("h0", 20)

        def call(method, key="", value=None, wait_s=0.0, **_):
            nonlocal now
            now += wait_s + 0.001
            if method == "patroni.write":
                keys.update({key: (2, value)}) if value else keys.pop(key)
            leases = {} if now - 100 >= cut_s + lease_s else {"h0": lease_s}
            return PatroniKeysResult(revision=2, keys=dict(keys), leases=leases)

        monkeypatch.setattr(keys_module, "time", SimpleNamespace(monotonic=lambda: now))
        is_closed = SimpleNamespace(is_set=lambda: "leader" not in keys)
        Keys(SimpleNamespace(call=call), "db", "g", node=node).expire(is_closed)
    is_asked = "api_url" in keys["members/h0"][1].value
    assert is_asked == (now - 100 >= 20), "Patroni would wait for the dead member"
    return round((now - 100) * 2) / 2


def test_the_successor_ends_the_key_as_soon_as_that_is_safe(monkeypatch):
    age_s = functools.partial(ended_after_s, monkeypatch)
    assert age_s(lease_s=14) == 14
    assert age_s(lease_s=2.5) == 12.5, "the primary needs its time to step down"
    assert age_s(retry_timeout=8) == 15.5
    assert age_s(lease_s=2.5, cut_s=7) == 17, "it was cut off after a slow read"


@pytest.mark.parametrize(
    "case",
    [
        {"lease_s": 90},
        {"is_listening": True},
        {"node": "h2"},
        {"node": "h0"},
        {"pause": True},
        {"synchronous_mode_strict": False},
        {"synchronous_mode": "off"},
        {"synchronous_mode": "quorum"},
    ],
    ids=str,
)
def test_otherwise_the_ttl_decides(monkeypatch, case):
    assert ended_after_s(monkeypatch, **case) == 20


@pytest.mark.parametrize(
    ("state", "role"), [(MemberState.FAILED, "down"), (MemberState.ALIVE, "starting")]
)
def test_the_status_never_has_two_primaries(servers, monkeypatch, state, role):
    report = Report(role="primary", generation=servers.generation, timeline=3)
    servers.ask("h1", "patroni.report", report=report)
    node = servers.site.daemon.node
    members = node.members()
    members[0].state = state
    monkeypatch.setattr(node, "members", lambda: members)
    old, new, _ = servers.site.ask("postgres.list").databases[0].servers
    assert (old.role, new.role) == (role, "primary")
    assert ("unreachable" in old.note) == (role == "down")
