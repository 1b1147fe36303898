"""The parts of a database's server that need no Patroni."""

from __future__ import annotations

import base64
import http.client
import json
import random
from pathlib import Path
from types import SimpleNamespace

import pytest

from muster.client.errors import Conflict
from muster.postgres.server import host_check, stamps
from muster.postgres.server.adapter import Adapter
from muster.postgres.server.consumers import Consumers
from muster.postgres.server.copies import enter_generation
from muster.postgres.server.host_check import lacks, why_not_directory
from muster.postgres.server.keys import STEP_MAX_S, Keys, Lifetimes, Unmet
from muster.postgres.server.place import Place, try_lock
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue
from muster_protocol.errors import LocalError, Refused
from muster_protocol.programs.postgres.declaration import MARKER
from muster_protocol.programs.postgres.generations import Database, Report
from muster_protocol.programs.postgres.listing import CONFIG_KEY, Listing


@pytest.mark.parametrize("seed", range(5))
def test_a_key_expires_never_early_and_outlives_an_outage(seed: int) -> None:
    chance = random.Random(seed)
    lifetimes = Lifetimes()
    now = written = 0.0
    revision = expired = listings = 0
    for _ in range(500):
        now += chance.choice((0.1, 2.0, 300.0))
        listings += 1
        if chance.random() < 0.1:
            revision, written, listings = revision + 1, now, 0
        lifetimes.update({"a": (revision, PatroniValue("", 20)), "b": (1, PatroniValue(""))}, now)
        (left_s,) = lifetimes.left_s.values()
        assert 20 - left_s <= min(now - written, listings * STEP_MAX_S) + 1e-6
        expired += left_s <= 0
    assert expired


@pytest.mark.parametrize(
    ("line", "code", "writes"),
    [
        ("PUT db/leader?value=a&prevValue=a", None, [7]),
        ("PUT db/leader?value=b", None, [7]),
        ("PUT db/sync?value=b&prevExist=false", None, [0]),
        ("PUT db/leader?value=b&prevValue=b", 101, []),
        ("PUT db/leader?value=b&prevIndex=6", 101, []),
        ("PUT db/leader?value=b&prevExist=false", 105, []),
        ("PUT db/sync?value=b&prevValue=b", 100, []),
        ("PUT db/outage?value=b", 300, []),
        ("PUT db2/leader?value=b", 110, []),
        ("PUT db/anonymous?value=b", 110, []),
        ("DELETE db/?recursive=true", 110, []),
    ],
)
def test_the_adapter_turns_conditions_into_a_compare_and_swap(line, code, writes) -> None:
    written = []

    def call(method: str, key: str = "", expected: int = 0, **_: object) -> PatroniKeysResult:
        if key == "outage":
            raise Refused("not-quorate", "no quorum")
        written.extend([expected] if method == "patroni.write" else [])
        return PatroniKeysResult(revision=9, keys={"leader": (7, PatroniValue("a", 20))})

    keys = Keys(SimpleNamespace(call=call), "db", "g", node="n1")
    keys.read()
    with Adapter(keys, "db", lambda _: None) as adapter:
        password = "" if "anonymous" in line else adapter.password
        login = {"Authorization": b"Basic " + base64.b64encode(f"patroni:{password}".encode())}
        verb, path = line.split()
        client = http.client.HTTPConnection(adapter.address)
        client.request(verb, f"/v2/keys/muster/{path}", headers=login)
        adapter.handle_request()
        reply = json.loads(client.getresponse().read())
        client.close()
    assert (reply.get("errorCode"), written) == (code, writes)


@pytest.fixture
def place(tmp_path: Path) -> Place:
    names = {"MUSTER_PROGRAM": "db", "MUSTER_NODE": "n1", "PGHOST": "/none"}
    settings = json.dumps({"directory": "/srv/db", "version": 15})
    made = Place({**names, "MUSTER_POSTGRES": settings, "PGDATA": str(tmp_path / "data")})
    (made.data / "global").mkdir(parents=True)
    for name, text in (("global/pg_control", ""), (MARKER, "old"), ("PG_VERSION", "15")):
        (made.data / name).write_text(text)
    return made


@pytest.mark.parametrize("heir", ["old", "other", ""])
def test_data_that_were_not_compared_are_set_aside(place: Place, heir: str) -> None:
    enter_generation(place, Database(generation="new", founder="n2", heirs={"n1": heir}))
    aside = [each.read_text() for each in place.directory.glob(f"aside-*/{MARKER}")]
    assert (place.generation(), aside) == (("new", []) if heir == "old" else ("", ["old"]))


def test_a_directory_with_other_data_is_refused(place: Place) -> None:
    assert "is not empty" in why_not_directory(place)
    place.owner_file.write_text("mail")
    assert "belongs to the database mail" in why_not_directory(place)
    place.owner_file.write_text("db")
    assert why_not_directory(place) == ""
    (place.data / "PG_VERSION").write_text("13")
    assert "of PostgreSQL 13" in why_not_directory(place)


def test_the_check_of_a_running_server_starts_no_patroni(place: Place, monkeypatch) -> None:
    started = []
    monkeypatch.setattr(host_check.shutil, "which", lambda name: name)
    monkeypatch.setattr(host_check, "run_tool", lambda *argv: started.append(argv[0]) or "2.1")
    monkeypatch.setattr(host_check, "_is_taken", lambda *_: False)
    place.owner_file.write_text("db")
    with place.owner_file.open() as file:
        assert try_lock(file)
        list(lacks(place, "127.0.0.1"))
    assert started == ["postgres"]
    assert "it needs Patroni 3 or later" in lacks(place, "127.0.0.1")


def test_wal_that_waits_for_its_archive_is_late_after_minutes(place: Place, monkeypatch) -> None:
    modes = iter(["on\n", "off\n"])
    monkeypatch.setattr("muster.postgres.server.place.run_tool", lambda *_, **__: next(modes))
    assert not place.is_archive_late(wall=1e10)
    ready = place.data / f"pg_wal/archive_status/{'1' * 24}.ready"
    ready.parent.mkdir(parents=True)
    ready.touch()
    assert not place.is_archive_late(wall=ready.stat().st_mtime + 60)
    assert place.is_archive_late(wall=ready.stat().st_mtime + 600)
    assert not place.is_archive_late(wall=ready.stat().st_mtime + 600), "archiving is off"


class Store:
    """Answers the requests of `Keys`."""

    def __init__(self, **values: str) -> None:
        self.revision = 1
        self.keys = {key: (1, PatroniValue(value)) for key, value in values.items()}
        self.reads = 0
        self.is_writable = True

    def call(self, method: str, key: str = "", value=None, expected: int = 0, **_: object):
        if method == "patroni.keys":
            self.reads += 1
        elif not self.is_writable:
            raise Refused("not-quorate", "no quorum")
        elif self.keys.get(key, (0,))[0] != expected:
            raise Conflict("conflict", "it was changed")
        else:
            self.revision += 1
            self.keys[key] = self.revision, value
        return PatroniKeysResult(revision=self.revision, keys=dict(self.keys))

    def keys_of(self, node: str) -> Keys:
        keys = Keys(self, "db", "g", node=node)
        keys.read()
        return keys


def sync(leader: str, standby: str) -> str:
    return json.dumps({"leader": leader, "sync_standby": standby})


def test_a_write_reads_the_keys_only_if_its_listing_is_old() -> None:
    store = Store(leader="n1")
    other = store.keys_of("n2")
    with Adapter(store.keys_of("n1"), "db", lambda _: None) as adapter:
        other.update("leader", PatroniValue("n2"))
        assert store.reads == 2
        with pytest.raises(Unmet, match="differs"):
            adapter.write("leader", PatroniValue("n1"), {"prevValue": "n1"})
        other.update("leader", PatroniValue("n3"))
        adapter.write("leader", PatroniValue("n1"), {"prevValue": "n3"})
    assert store.keys["leader"][1].value == "n1"


def test_a_stopping_leader_can_gain_a_successor_but_not_lose_it() -> None:
    store = Store(sync=sync("N1", ""))
    keys = store.keys_of("N1")
    assert not keys.keep_successor()
    keys.update("sync", PatroniValue(sync("N1", "n2")))
    assert not keys.keep_successor(), "n2 is dead"
    keys.update("members/N2", PatroniValue('{"state": "running", "tags": {"nosync": true}}'))
    assert not keys.keep_successor(), "n2 is stopping"
    keys.update("members/N2", PatroniValue('{"state": "running"}'))
    assert keys.keep_successor()
    with pytest.raises(LocalError, match="stopping"):
        keys.update("sync", PatroniValue(sync("N1", "")))
    keys.update("status", PatroniValue("{}"))
    assert store.keys["sync"][1].value == sync("N1", "n2")


def test_only_the_leader_can_forget_its_successor() -> None:
    store = Store(sync=sync("n1", "n2"))
    store.keys_of("n2").forget_successor()
    assert store.keys["sync"][1].value == sync("n1", "n2")
    store.keys_of("n1").forget_successor()
    assert json.loads(store.keys["sync"][1].value) == {"leader": "n1", "sync_standby": None}


def test_a_standby_that_cannot_be_promoted_wakes_only_for_the_next_leader() -> None:
    store = Store(sync=sync("n1", "N2"))
    assert store.keys_of("N2").wait_for_change("leader", 1, 0)
    assert not store.keys_of("n3").wait_for_change("leader", 1, 0)
    store.keys_of("N2").update("leader", PatroniValue("N2"))
    assert store.keys_of("n3").wait_for_change("leader", 1, 0)
    assert Store().keys_of("n3").wait_for_change("leader", 1, 0), "without synchronous mode"


def test_only_the_leader_gives_up_its_key() -> None:
    store = Store(leader="n1")
    store.keys_of("n2").give_up_lead()
    assert store.keys["leader"][1].value == "n1"
    store.keys_of("n1").give_up_lead()
    assert store.keys["leader"][1] is None


@pytest.mark.parametrize(("text", "stamp"), [("n1 1", 1), ("n2 9", 0), ("\0", 0)])
def test_only_the_stamp_of_this_host_counts(place: Place, text: str, stamp: int) -> None:
    (place.data / stamps.STAMP_FILE).write_text(text)
    assert stamps.on_disk(place) == stamp


def test_a_stamp_that_misses_the_store_leaves_the_data_ahead(place: Place) -> None:
    store = Store(leader="n1")
    keys = store.keys_of("n1")
    stamps.advance(place, keys)
    store.is_writable = False
    with pytest.raises(Refused):
        stamps.advance(place, keys)
    assert (stamps.on_disk(place), store.keys_of("n1").listing.stamp("n1")) == (2, 1)


@pytest.mark.parametrize(
    ("change", "rejected"),
    [
        ({}, {"shop"}),
        ({"synchronous_mode": "quorum"}, {"shop"}),
        ({"synchronous_mode": False}, set()),
        ({"synchronous_mode_strict": False}, set()),
    ],
)
def test_the_user_of_a_subscriber_is_rejected_only_while_commits_need_a_standby(change, rejected):
    """Both standbys are lost, and the operator lets the primary go on alone."""
    strict = {"synchronous_mode": True, "synchronous_mode_strict": True}
    consumers = Consumers(SimpleNamespace())
    report = Report(role="primary", confirmed_by="shop")
    for settings in (strict, strict | change):
        consumers.observe(report, Listing({CONFIG_KEY: json.dumps(settings)}))
    assert consumers.rejected == rejected
