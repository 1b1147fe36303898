"""Code without the type that has saved a datetime gets a datetime, and not its text."""

from datetime import datetime
from typing import NamedTuple

import msgspec
import pytest

import muster
from muster.testing import Cluster
from muster_protocol.agents.offsets import as_datetimes, as_shown, as_text

TEXT = "2027-03-01T08:00:00+09:00"
MARCH = datetime.fromisoformat(TEXT)

pytestmark = pytest.mark.filterwarnings("ignore::muster.testing.UnsavedDataWarning")


class Pair(NamedTuple):
    at: datetime
    note: str


class Timed(msgspec.Struct, tag=True, rename="upper"):
    at: datetime


@pytest.mark.parametrize(
    "text", [TEXT, "2027-03-01T08:00:00.123456000+09:00", "2027-13-01T08:00:00.000000000000+09:00"]
)
def test_a_string_of_the_program_stays_a_string(text):
    saved = as_text({"at": [MARCH], "note": [text]}, dict[str, list[datetime]])
    assert repr(as_datetimes(saved)) == repr({"at": [MARCH], "note": [text]})
    assert as_shown(saved) == {"at": [TEXT], "note": [text]}


def saving(kind, value):
    """An agent that saves this value as `due`, in its state and in an entry."""
    fields = [("due", kind | None, None), ("note", str, TEXT), ("kept", datetime | None, None)]
    old = msgspec.defstruct("Old", fields)

    class Saves(muster.Agent):
        state_schema = entry_schema = old

        @muster.action
        def save(self) -> None:
            self.state = self.entries["a"] = old(value, kept=MARCH)

    return Saves


def migrating(name, kind, convert):
    """An agent that converts `due` into the field with this name."""
    fields = [(name, kind | None, None), ("note", str, ""), ("kept", datetime | None, None)]
    new = msgspec.defstruct("New", fields)

    class Migrates(muster.Agent):
        state_schema = entry_schema = new

        def migrate(self, old):
            old[name] = convert(old.pop("due"))
            return old

        migrate_entry = migrate

        @muster.action
        def show(self) -> list[str]:
            both = self.state, self.entries["a"]
            return [f"{getattr(each, name)} {each.note} {each.kept}" for each in both]

    return Migrates


@pytest.mark.parametrize(
    ("old", "name", "kind", "convert"),
    [
        (MARCH, "due_s", float, lambda due: due.timestamp()),
        (MARCH, "due", float, lambda due: due.timestamp()),
        (MARCH, "renamed", datetime, lambda due: due),
        (TEXT, "renamed", datetime, datetime.fromisoformat),
        (TEXT, "renamed", str, lambda due: due),
        (MARCH, "day", str, lambda due: due.strftime("%d.%m.%Y")),
    ],
)
async def test_a_migration_gets_the_type_that_was_saved(old, name, kind, convert, autojump_clock):
    async with Cluster(a=saving(type(old), old)) as cluster:
        await cluster.agent("a").call("save")
        await cluster.replace(a=migrating(name, kind, convert))
        assert await cluster.agent("a").call("show") == [f"{convert(old)} {TEXT} {MARCH}"] * 2


@pytest.mark.parametrize("is_killed", [False, True])
async def test_the_actions_after_a_step_get_its_datetimes(is_killed, autojump_clock):
    got = {}

    class Steps(muster.Agent):
        @muster.action
        def begin(self) -> None:
            rows = [Timed(MARCH)]
            self.plan(0.0, Steps.charge, at=MARCH, rows=rows, pair=Pair(MARCH, ""), note=TEXT)
            self.plan(9.0, Steps.fetch)

        @muster.action
        async def charge(self, at: datetime, rows: list[Timed], pair: Pair, note: str) -> None:
            raise muster.Refused("full", "no")

        @muster.action
        def undo(self, at, rows, pair: Pair, note) -> None:
            got.update(at=at, row=rows[0]["AT"], pair=pair.at.isoformat(), note=note)

        @muster.action
        async def fetch(self) -> datetime:
            return MARCH

        @muster.action
        def keep(self, at) -> None:
            got["outcome"] = at

        outcomes = {fetch: keep}  # noqa: RUF012 (it is only read)
        failures = {charge: undo}  # noqa: RUF012 (it is only read)

    async with Cluster(Steps) as cluster:
        if is_killed:
            cluster.kill_host_during("charge")
        await cluster.agent("steps").call("begin")
        await cluster.advance(60.0)
    assert got == {"at": MARCH, "row": MARCH, "pair": TEXT, "note": TEXT, "outcome": MARCH}
