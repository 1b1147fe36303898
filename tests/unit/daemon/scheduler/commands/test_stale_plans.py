"""Somebody changes a program while a command waits for its answer, or for the store."""

from __future__ import annotations

import contextlib
import itertools
from functools import partial

import pytest
import trio

from muster.control.cli.context import Context, Exit
from muster.scheduler.handlers.versions import Versions
from muster.store.handlers.stored_records import StoredRecords
from muster_protocol.errors import Refused
from muster_protocol.programs.plans import basis_of
from muster_protocol.programs.records import Program, Task
from testkit.commandline import muster
from testkit.fake_daemon import hello
from testkit.program_cluster import ProgramsDaemon


class Cluster:
    def __init__(self, daemon, directory, monkeypatch):
        self.model = ProgramsDaemon()
        self.model.answer_at(daemon)
        self._daemon = daemon
        self._file = directory / "programs.toml"
        self._monkeypatch = monkeypatch
        monkeypatch.setattr("muster.scheduler.commands.apply._wait", lambda *_: 0)

    def ask(self, method, **params):
        return trio.run(partial(self.model.ask, method, **params))

    def put(self, name, word, **fields):
        program = Program(task=Task(command=(word,), **fields))
        self.ask("programs.put", name=name, program=program, replace=True)

    def programs(self):
        return {row.name: row.program for row in self.ask("programs.list").programs if row.program}

    def words(self):
        return {name: each.task.command[0] for name, each in self.programs().items()}

    def confirmed(self, *argv, meanwhile):
        self._monkeypatch.setattr(Context, "is_confirmed", lambda *_: meanwhile() or True)
        return muster("--socket", str(self._daemon.path), *argv)

    def apply(self, words, *options, meanwhile):
        self._file.write_text("".join(f'{name}.command = "{x}"\n' for name, x in words.items()))
        return self.confirmed("apply", str(self._file), *options, meanwhile=meanwhile)


@pytest.fixture(params=["this release", "an earlier one"])
def cluster(request, daemon, tmp_path, monkeypatch):
    if request.param != "this release":
        daemon.greeting = hello(minor=7)
    yield Cluster(daemon, tmp_path, monkeypatch)
    if request.param != "this release":  # it would refuse the parameter
        methods = ("programs.put", "programs.remove", "programs.rollback")
        assert not any(each.expected for method in methods for each in daemon.params(method))


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ("release", "went from version 1 to 2"),
        ("stop", "was stopped"),
        ("remove", "was removed"),
        ("recreate", "was restarted or declared again"),
    ],
)
def test_apply_stops_if_its_program_has_changed(cluster, change, said):
    cluster.put("web", "one")
    seen = {}

    def meanwhile():
        if change != "release":
            cluster.ask("programs.stop" if change == "stop" else "programs.remove", name="web")
        if change in ("release", "recreate"):
            cluster.put("web", "theirs")
        seen.update(cluster.programs())

    done = cluster.apply({"web": "mine"}, meanwhile=meanwhile)
    assert (done.code, cluster.programs()) == (Exit.CONFLICT, seen)
    assert f"web {said} while this command ran" in done.stderr


def test_a_stale_plan_is_not_carried_out_in_part(cluster):
    done = cluster.apply({"a": "mine", "b": "mine"}, meanwhile=lambda: cluster.put("b", "theirs"))
    assert (done.code, cluster.words()) == (Exit.CONFLICT, {"b": "theirs"})
    assert "b was created" in done.stderr


@pytest.mark.parametrize("word", ["one", "two"])
def test_prune_spares_a_program_that_was_released_meanwhile(cluster, word):
    cluster.put("web", "one")
    cluster.put("old", "one")
    done = cluster.apply({"web": word}, "--prune", meanwhile=lambda: cluster.put("old", "new"))
    assert (done.code, cluster.words()) == (Exit.CONFLICT, {"web": "one", "old": "new"})


def test_neither_the_same_change_nor_that_of_another_program_stops_apply(cluster):
    def meanwhile():
        cluster.put("b", "mine")
        cluster.put("other", "theirs")

    done = cluster.apply({"a": "mine", "b": "mine"}, meanwhile=meanwhile)
    assert (done.code, cluster.words()) == (0, {"a": "mine", "b": "mine", "other": "theirs"})


def test_a_rollback_does_not_undo_a_later_release(cluster):
    for word in ("one", "two"):
        cluster.put("job", word, once=True)
    meanwhile = partial(cluster.put, "job", "three", once=True)
    done = cluster.confirmed("rollback", "job", "-d", meanwhile=meanwhile)
    assert (done.code, cluster.words()) == (Exit.CONFLICT, {"job": "three"})


@pytest.mark.parametrize("method", ["programs.put", "programs.remove", "programs.rollback"])
async def test_the_daemon_compares_with_the_record_that_it_replaces(monkeypatch, method):
    """Another release is stored after each of the request's reads in turn."""
    execute = StoredRecords.execute

    async def put(model, word):
        program = Program(task=Task(command=(word,)))
        await model.ask("programs.put", name="web", program=program, replace=True)

    async def stored(model):
        return await Versions(model.node, StoredRecords(model.node), "web").read()

    async def race(at):
        """Whether the request got so far."""
        model = ProgramsDaemon()
        await put(model, "one")
        await put(model, "two")
        before = await stored(model)
        numbers = itertools.count()
        has_raced = False

        async def interrupted(records, *args, **options):
            nonlocal has_raced
            if next(numbers) == at and await stored(model) == before:
                await put(model, "theirs")
                has_raced = True
            return await execute(records, *args, **options)

        more = {
            "programs.put": {"program": Program(task=Task(command=("mine",))), "replace": True},
            "programs.rollback": {"to": 1},
        }.get(method, {})
        with monkeypatch.context() as patch, contextlib.suppress(Refused):
            patch.setattr(StoredRecords, "execute", interrupted)
            await model.ask(method, name="web", expected=basis_of(before), **more)
        after = await stored(model)
        assert (after is not None and after.task.command == ("theirs",)) == has_raced
        assert after != before
        return has_raced

    at = 0
    while await race(at):
        at += 1
    assert at > 3
