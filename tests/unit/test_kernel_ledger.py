"""The judge of `make test-kernel` objects to each kind of loss and damage."""

import contextlib
from pathlib import Path

import pytest

from hostkit.ledger import Ledger, Period, Request
from kernel import writer
from kernel.judge import WRITE_BYTES, Run, body_of, objections

OLD = Run("n1", "ok", [], Ledger(Request("", x, 10.0 * x, 10.0 * x + 1) for x in (1, 2, 3)))
ALWAYS = Period("", 1.0, 99.0)


@pytest.fixture
def database(tmp_path, monkeypatch):
    """The working directory is a volume with the writes of `OLD`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("MUSTER_NODE", "n2")
    with contextlib.closing(writer.open_database(":memory:")) as opened:
        for each in OLD.ledger:
            writer.store(opened, each.token, body_of(each.token))
        yield opened


def restarted(database):
    return Run(**writer.inventory(database), ledger=Ledger())


def test_the_judge_accepts_a_write_that_was_not_acknowledged(database):
    writer.store(database, 4, body_of(4))
    assert not list(objections(OLD, restarted(database)))


@pytest.mark.parametrize(
    ("announced", "unannounced"),
    [([], [2, 3]), ([(22.0, 40.0)], [2]), ([(15.0, 29.0)], [3]), ([(20.5, 30.5)], [])],
)
def test_the_judge_accepts_a_loss_only_in_an_announced_period(database, announced, unannounced):
    database.execute("delete from writes where number > 1")
    found = objections(OLD, restarted(database), [Period("", *each) for each in announced])
    assert [int(objection.split()[1]) for objection in found] == unannounced


def test_the_judge_objects_to_a_gap_in_an_announced_period(database):
    database.execute("delete from writes where number = 2")
    (objection,) = objections(OLD, restarted(database), [ALWAYS])
    assert objection == "write 2 is lost, although a later one is there"


def test_the_judge_misses_the_writes_of_earlier_runs(database):
    idle = restarted(database)
    database.execute("delete from writes")
    assert len(list(objections(idle, restarted(database), [ALWAYS]))) == 3


def test_the_judge_objects_to_damaged_rows_and_files(database):
    database.execute("update writes set body = zeroblob(?) where number = 1", (WRITE_BYTES,))
    Path("0").write_bytes(Path("0").read_bytes()[:-1])
    found = objections(OLD, restarted(database), [ALWAYS])
    assert list(found) == ["write 1 is damaged", "write 3 is damaged"]


def test_the_judge_objects_to_a_damaged_database(database):
    new = restarted(database)._replace(integrity="page 2 is never used")
    assert list(objections(OLD, new)) == ["the database is damaged: page 2 is never used"]
