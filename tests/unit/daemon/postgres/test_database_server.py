"""The parts of a database's server that need no Patroni."""

from __future__ import annotations

import base64
import http.client
import json
import random
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from muster.postgres.server.adapter import Adapter
from muster.postgres.server.copies import enter_generation
from muster.postgres.server.host_check import why_not_directory
from muster.postgres.server.keys import STEP_MAX_S, Keys, Lifetimes
from muster.postgres.server.place import Place
from muster_protocol.control.postgres import PatroniKeysResult, PatroniValue
from muster_protocol.errors import Refused
from muster_protocol.programs.postgres.declaration import MARKER
from muster_protocol.programs.postgres.generations import Database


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

    with Adapter(Keys(SimpleNamespace(call=call), "db", "g"), "db", threading.Event()) as adapter:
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


def test_wal_that_waits_for_its_archive_is_late_after_minutes(place: Place) -> None:
    assert not place.is_archive_late(wall=1e10)
    ready = place.data / f"pg_wal/archive_status/{'1' * 24}.ready"
    ready.parent.mkdir(parents=True)
    ready.touch()
    assert not place.is_archive_late(wall=ready.stat().st_mtime + 60)
    assert place.is_archive_late(wall=ready.stat().st_mtime + 600)
