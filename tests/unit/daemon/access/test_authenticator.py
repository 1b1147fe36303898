"""Each request with each role, through the real sockets and a store that the test controls."""

from __future__ import annotations

import os
import pwd
import typing
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import trio

from muster.access.authenticator import Authenticator
from muster.base.config.paths import tokens_socket, users_socket
from muster.base.world import SystemEntropy
from muster.control.requests import Caller, greeting
from muster.control.server import ControlServer
from muster_protocol.access.rights import Grant
from muster_protocol.access.table import ACCESS, AccessTable, Entry
from muster_protocol.access.tokens import Token
from muster_protocol.base.crypto.keyring import Keyring
from muster_protocol.base.wire.framing import encode
from muster_protocol.control.connection import (
    ClientHello,
    ClientSession,
    Code,
    End,
    Failure,
    Reply,
    Request,
    ServerHello,
    to_bytes,
)
from muster_protocol.control.methods import METHODS, DoneResult
from muster_protocol.errors import Refused
from muster_protocol.programs.records import PROGRAMS, Program, Task, secret_key
from muster_protocol.scheduler.secret_files import seal
from muster_protocol.store.commands import Done, KeyValue, List, Put
from testkit.fake_node import FakeNode

ROLES = ["view", "use", "deploy", "admin"]

# Who may send what, written down apart from the product's table. "any": for any name, and the
# result is filtered. "named": for the name in the request. "all": only without a pattern.
NEEDS = {
    ("view", "any"): """whoami status members version partition raft topology upgrade events alerts
        programs.balance programs.names routes.list failover states.usage health.sites
        queues.list""",
    ("view", "named"): """programs.list programs.explain programs.history programs.moves
        programs.removed-folders
        programs.data volumes.snapshots blobs.list variables.list postgres.list patroni.report
        patroni.confirm patroni.entry patroni.tunnel patroni.secrets patroni.keys patroni.write
        patroni.repository patroni.figures""",
    ("view", "all"): """info agents discovery keys votes debug.metrics hosts.fences health
        health.history health.performance postgres.versions""",
    ("use", "any"): """leases.open leases.renew leases.end queues.vouch signals.tail
        ingress.backends ingress.report ingress.publish ingress.published blobs.open
        ingress.traffic""",
    ("use", "named"): """kv.get kv.put kv.delete kv.list kv.watch kv.transact kv.delete-prefix
        leases.put locks.take locks.give locks.list shared shared.read shared.put shared.remove
        shared.count shared.rivals programs.call programs.agents programs.state programs.entries
        states.export states.query signals.send votes.ask votes.end""",
    ("deploy", "any"): "routes.requests",
    ("deploy", "named"): """programs.put programs.start programs.restart programs.rollback
        programs.logs programs.output programs.sync programs.trace programs.export volumes.retain
        states.migrate blobs.pin blobs.prepare blobs.replicate blobs.locate""",
    ("deploy", "all"): """programs.stop programs.move programs.reset programs.verify programs.use
        programs.remove programs.hold volumes.export volumes.hosts exec.start exec.send
        states.import volumes.files volumes.read postgres.user postgres.give ingress.convert""",
    ("admin", "all"): """join leave forget safe-to-stop upgrade.finish doctor agents.unpark
        agents.call bootstrap.reset config config.reload monitor debug.flight alerts.test
        alerts.silence backup.store backup.shared backup.origin volumes.import volumes.piece
        programs.rehome programs.resume hosts.drain hosts.undrain hosts.confirm raft.transfer
        raft.voters raft.add raft.remove store.backup store.limit
        access.list access.grant access.revoke
        access.certificate tokens.create tokens.revoke tokens.reset failover.pause failover.resume
        restore.begin restore.states restore.finish volumes.restore blobs.verify
        postgres.await-backup postgres.found postgres.archive""",
}
NEEDED = {method: need for need, methods in NEEDS.items() for method in methods.split()}

TOKEN = Token("ab" * 24, "cd" * 16)
ME = pwd.getpwuid(os.geteuid()).pw_name


class Cluster:
    """A control server whose handlers do nothing, and the keys that its authenticator reads."""

    def __init__(self, directory):
        self.control = str(directory / "m.sock")
        self.keys = {}
        self.has_quorum = True
        self.replica = None
        """Returns the revision, the keys and the age of this node's own state, if it has one."""
        self.quorum_reads = 0
        self.notices = []
        self.node = FakeNode(
            entropy=SystemEntropy(),
            store=lambda: self,
            keys=lambda: Keyring([b"k" * 32], label="test"),
            config=SimpleNamespace(control=SimpleNamespace(role="admin")),
            world=SimpleNamespace(offload=self),
        )

    async def start(self, nursery):
        async def done(_params, _caller):
            return DoneResult(message="done")

        async def items(params, _caller):
            yield DoneResult(message="begun")
            if getattr(params, "after", None) == 1:  # a watch that lasts
                await trio.sleep_forever()

        streams = {name: items for name, row in METHODS.items() if row.kind in ("items", "feed")}
        authenticator = Authenticator(self.node)
        server = ControlServer(
            path=Path(self.control),
            group="",
            clock=self.node.clock,
            handlers={name: done for name in METHODS if name not in streams},
            stream_handlers=streams,
            greeting=lambda: greeting(node="a" * 32, name="web1", build="0", revision=1),
            notify=self.notices.append,
            logins=authenticator,
        )
        nursery.start_soon(authenticator.run)
        await nursery.start(server.run)
        return self

    async def run(self, function, *, kind):
        assert kind
        return function()

    def revision(self):
        return 1

    async def submit(self, command, **_):
        if not self.has_quorum:
            raise Refused("not-quorate", "not quorate")
        self.quorum_reads += 1
        return self._read(1, self.keys, command.operation)

    def _read(self, revision, keys, operation):
        if isinstance(operation, List):
            listed = [key for key in keys if key.startswith(operation.prefix)]
            return Done(revision, entries=tuple(KeyValue(k, keys[k], 1, 1, 1, 0.0) for k in listed))
        key = operation.key
        return Done(revision, KeyValue(key, keys[key], 1, 1, 1, 0.0) if key in keys else None)

    async def read_causal(self, operation, _revision):
        if self.replica is None:
            return None
        revision, keys, age_s = self.replica()
        return self._read(revision, keys, operation), age_s

    async def read_stale(self, _operation, **_):
        raise Refused("unsupported", "this node has no replica")

    def grant(self, *grants, expires=None):
        """These grants for the token and for this user, in place of all others."""
        token = Entry(kind="token", name="ci", grants=grants, digest=TOKEN.digest, expires=expires)
        entries = (token, Entry(kind="user", name=ME, grants=grants)) if grants else ()
        self.keys[ACCESS] = encode(AccessTable(entries=entries))

    def declare(self, name, *may):
        token = Token("ef" * 24, program=name).text
        key = secret_key(name, ".token")
        self.keys[key] = seal(self.node.keys(), key, token.encode(), nonce=bytes(12))
        self.keys[PROGRAMS + name] = encode(Program(task=Task(command=("true",), may=may)))
        return token

    async def connect(self, token="", *, path="", peer=""):
        default = tokens_socket(self.control) if token else users_socket(self.control)
        client = Client(await trio.open_unix_socket(path or default))
        await client.stream.send_all(to_bytes(ClientHello(1, 3, "test", token, peer)))
        return client


class Client:
    def __init__(self, stream):
        self.stream = stream
        self._session = ClientSession()
        self._messages = []
        self._id = 0

    async def __aenter__(self):
        return self

    async def __aexit__(self, *_):
        await self.stream.aclose()

    async def send(self, method, **params):
        self._id += 1
        await self.stream.send_all(to_bytes(Request(self._id, method, params)))

    async def answer(self):
        """The next message that ends a request, or the connection."""
        while True:
            while not self._messages:
                data = await self.stream.receive_some()
                assert data, "the daemon has closed the connection without a reason"
                self._messages += self._session.receive(data)
            if isinstance(message := self._messages.pop(0), Reply | End | Failure):
                return message

    async def ask(self, method, **params):
        await self.send(method, **params)
        return await self.answer()

    async def until_greeted(self):
        self._messages += self._session.receive(await self.stream.receive_some())
        assert isinstance(self._messages[0], ServerHello)


@pytest.fixture
async def cluster(tmp_path, nursery):
    return await Cluster(tmp_path).start(nursery)


SAMPLES = {
    "argv": [b"sh"],
    "message": [3],
    "call": "0" * 16,
    "lease": "0" * 32,
    "addresses": ["web2"],
    "program": {"task": {"command": ["true"]}},
    "parts": {"a": "b"},
    "role": "view",
    "certificates": {},
    "database": "shop",
    "sha256": "0" * 64,
    "signs": ["cpu"],
    **{field: {} for field in ("sealed", "secrets", "states", "entries", "report", "routes")},
    "batch": "a",
    "figures": {"is_primary": True, "connections": 0, "connections_max": 1},
}


def params_of(method, name):
    """Valid parameters, with `name` wherever a name can stand."""
    kind = METHODS[method].params
    hints = typing.get_type_hints(kind)
    params = {}
    for field in msgspec.structs.fields(kind):
        if field.name in ("name", "key", "prefix", "question") or field.required:
            plain = {int: 1, float: 1.0, bytes: b"", bool: True, str: name}.get(
                hints[field.name], []
            )
            params[field.name] = SAMPLES.get(field.name, plain)
    if method == "patroni.report":
        params["report"] = {"role": "primary"}
    if method == "patroni.confirm":
        params["verifiers"] = {}
    if method == "postgres.give":
        params["program"] = name
    if method == "patroni.write":
        params["value"] = None
    if method == "shared.put":
        params["type"] = "map"
    if method == "kv.transact":
        params["then"] = [msgspec.to_builtins(Put(name, b""), builtin_types=(bytes,))]
    return params


def test_each_request_has_a_right_that_somebody_has_reviewed():
    assert sorted(METHODS) == sorted(NEEDED)


@pytest.mark.parametrize("token", ["", TOKEN.text], ids=["user", "token"])
@pytest.mark.parametrize(
    "grant", [*map(Grant, ROLES), *(Grant(role, "shop*") for role in ROLES[:3])], ids=str
)
async def test_each_request_is_allowed_only_with_its_role_and_inside_the_pattern(
    cluster, grant, token
):
    cluster.grant(grant)
    wrong = []
    async with await cluster.connect(token) as client:
        for method in METHODS:
            role, scope = NEEDED[method]
            for name in ("shop-eu", "bank"):
                is_covered = scope == "any" or (scope, name) == ("named", "shop-eu")
                has_role = ROLES.index(grant.role) >= ROLES.index(role)
                answer = await client.ask(method, **params_of(method, name))
                if has_role and (is_covered or grant.pattern == "*"):
                    is_right = not isinstance(answer, Failure)
                else:
                    is_right = getattr(answer, "code", None) is Code.PERMISSION
                    is_right = is_right and answer.details["needs"].startswith(role)
                if not is_right:
                    wrong.append((method, name, answer))
    assert wrong == []


@pytest.mark.parametrize("key", ["\0access", "\0programs/shop", "\0secrets/shop/.token"])
async def test_only_an_administrator_reaches_musters_own_keys(cluster, key):
    cluster.grant(Grant("deploy"))
    async with await cluster.connect(TOKEN.text) as client:
        for method in ("kv.get", "kv.put", "kv.list", "kv.watch", "kv.transact", "leases.put"):
            answer = await client.ask(method, **params_of(method, key))
            assert answer.details == {"needs": "admin"}, method
        guess = [key, "value", ">", b"m"]
        assert (await client.ask("kv.transact", conditions=[guess])).code is Code.PERMISSION


@pytest.mark.parametrize("token", ["x", Token("00" * 24, "cd" * 16).text, TOKEN.text[:-1]])
async def test_a_wrong_token_is_refused_also_for_root_on_the_control_socket(cluster, token):
    cluster.grant(Grant("admin"))
    async with await cluster.connect(token, path=cluster.control) as client:
        answer = await client.ask("status")
    assert (answer.id, answer.details) == (0, {"unauthenticated": True})


async def test_no_user_counts_on_the_socket_that_containers_get(cluster):
    cluster.grant(Grant("admin"))
    async with await cluster.connect(path=tokens_socket(cluster.control)) as client:
        assert "needs a token" in (await client.ask("status")).message


async def test_a_user_without_a_grant_is_told_how_to_get_one(cluster):
    async with await cluster.connect() as client:
        assert f"muster access grant view --user {ME}" in (await client.ask("whoami")).message


async def test_a_token_does_not_count_as_root(cluster):
    cluster.grant(Grant("admin"))
    async with await cluster.connect(TOKEN.text) as client:
        assert "only root" in (await client.ask("config.reload", secrets=[b"s" * 32])).message


async def test_the_control_group_has_the_role_of_the_settings(cluster, monkeypatch):
    monkeypatch.setattr("muster.control.requests.caller_of", _stranger)
    cluster.node.config.control.role = "view"
    async with await cluster.connect(path=cluster.control) as client:
        assert isinstance(await client.ask("status"), Reply)
        assert (await client.ask("kv.get", key="k")).details == {"needs": "use:k"}


def _stranger(_socket):
    return Caller(pid=1, uid=54_321, gid=54_321)


async def watch_ends_after_s(cluster, token, change):
    """Begin a watch, and make a change. Returns how it ends, and when."""
    async with await cluster.connect(token) as client:
        await client.until_greeted()
        await client.send("kv.watch", prefix="shop", after=1)
        await trio.sleep(7.3)
        change()
        began = trio.current_time()
        with trio.move_on_after(60):
            return await client.answer(), trio.current_time() - began
    return None, None


@pytest.mark.parametrize("token", ["", TOKEN.text], ids=["user", "token"])
@pytest.mark.parametrize("left", [(), (Grant("use", "bank"),)], ids=["revoked", "narrowed"])
async def test_a_watch_ends_within_5_s_of_losing_its_right(cluster, autojump_clock, token, left):
    autojump_clock.autojump_threshold = 0.001
    cluster.grant(Grant("use"))
    answer, after_s = await watch_ends_after_s(cluster, token, lambda: cluster.grant(*left))
    assert answer.code is Code.PERMISSION
    assert after_s <= 5
    assert TOKEN.secret not in repr(cluster.notices)


@pytest.mark.parametrize("replica", ["none", "current", "outdated"])
async def test_a_program_loses_its_right_within_5_s_and_a_current_replica_spares_the_leader(
    cluster, autojump_clock, replica
):
    autojump_clock.autojump_threshold = 0.001
    token = cluster.declare("web", "use")
    old = dict(cluster.keys)
    cluster.replica = {
        "none": None,
        "current": lambda: (1 if cluster.keys == old else 2, cluster.keys, 0.1),
        "outdated": lambda: (2, old, 2.0),
    }[replica]

    def revoke():
        cluster.quorum_reads = 0
        cluster.declare("web")

    answer, after_s = await watch_ends_after_s(cluster, token, revoke)
    assert answer.code is Code.PERMISSION
    assert after_s <= 5
    assert (cluster.quorum_reads == 0) == (replica == "current")


async def test_an_expired_token_is_refused(cluster):
    cluster.grant(Grant("view"), expires=cluster.node.clock.wall() - 1)
    async with await cluster.connect(TOKEN.text) as client:
        assert (await client.ask("status")).message == "the token ci has expired"


async def test_without_a_quorum_a_token_only_views_and_a_local_user_goes_on(
    cluster, autojump_clock
):
    autojump_clock.autojump_threshold = 0.001
    cluster.grant(Grant("use"))
    answer, after_s = await watch_ends_after_s(
        cluster, TOKEN.text, lambda: setattr(cluster, "has_quorum", False)
    )
    assert answer.code is Code.NOT_QUORATE
    assert after_s <= 5
    async with await cluster.connect(TOKEN.text) as client:
        assert isinstance(await client.ask("status"), Reply)
        assert (await client.ask("shared.count", key="n")).code is Code.NOT_QUORATE
    async with await cluster.connect() as client:
        assert isinstance(await client.ask("shared.count", key="n"), Reply)


async def test_a_program_has_the_rights_of_its_present_version_and_only_on_the_hosts(cluster):
    token = cluster.declare("web", "use:cart*")
    async with await cluster.connect(token) as client:
        assert isinstance(await client.ask("programs.call", name="cart/anna", action="add"), Reply)
        assert "program web has use:cart*" in (await client.ask("kv.get", key="bank")).message
    async with await cluster.connect(token, peer="192.0.2.7") as client:
        assert "only on the cluster's hosts" in (await client.ask("status")).message
    async with await cluster.connect(token.replace("ef", "00")) as client:
        assert (await client.ask("status")).details == {"unauthenticated": True}
    cluster.declare("web")
    async with await cluster.connect(token) as client:
        assert "has no rights" in (await client.ask("status")).message


async def test_a_call_is_no_way_around_the_right_to_reset_an_agent(cluster):
    cluster.grant(Grant("use"))
    async with await cluster.connect(TOKEN.text) as client:
        answer = await client.ask("programs.call", name="cart/anna", action="muster.reset")
    assert answer.details == {"needs": "deploy:*"}
