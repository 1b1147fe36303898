"""After `muster rm`, no program starts without the newest data of its directories."""

from __future__ import annotations

from typing import Any

import pytest

from muster.scheduler.handlers import removed_volumes
from muster_protocol.errors import Refused, UsageError
from muster_protocol.programs.records import REMOVED, DataRules, Program, Task
from muster_protocol.store.commands import List, Put
from muster_protocol.types import NodeId
from testkit.program_cluster import ProgramsDaemon

REFUSAL = r"in /srv/b, of the removed program notes, are on h2, .* --data-from NODE$"


async def put(daemon: ProgramsDaemon, name: str, *volume: str, **more: Any) -> Any:
    task = Task(command=("serve",), data=volume[0], more_data=volume[1:])
    program = Program(task=task, **more)
    return await daemon.ask("programs.put", name=name, program=program, replace=True)


async def run_and_remove(daemon: ProgramsDaemon, *volume: str, on: str = "h2") -> NodeId:
    """Returns the host that has its data."""
    await put(daemon, "notes", *volume, on=(on,))
    daemon.run(5.0)
    (row,) = (await daemon.ask("programs.list", name="notes")).programs
    assert row.copies[0].node == on
    await daemon.ask("programs.remove", name="notes")
    daemon.run(5.0)
    return next(member.id for member in daemon.members() if member.name == on)


@pytest.fixture
async def daemon() -> ProgramsDaemon:
    """h2 has the data of a removed program. It has just died, and the leader does not know yet."""
    made = ProgramsDaemon()
    made.down.add(await run_and_remove(made, "/srv/a", "/srv/b"))
    return made


@pytest.mark.parametrize("volume", [("/srv/b",), ("/srv/new", "/srv/b/inside")])
async def test_a_volume_waits_for_the_host_with_its_data(
    daemon: ProgramsDaemon, volume: tuple[str, ...]
) -> None:
    with pytest.raises(UsageError, match=REFUSAL):
        await put(daemon, "wiki", *volume)
    daemon.down.clear()
    assert (await put(daemon, "wiki", *volume)).outcome == "created"


async def test_other_directories_and_chosen_data_do_not_wait(daemon: ProgramsDaemon) -> None:
    assert (await put(daemon, "new", "/srv/new")).outcome == "created"
    assert (await put(daemon, "wiki", "/srv/b", data=DataRules(use="h1"))).outcome == "created"
    assert (await put(daemon, "wiki", "/srv/b")).outcome == "unchanged"


async def test_a_program_that_never_started_leaves_the_record(daemon: ProgramsDaemon) -> None:
    await put(daemon, "wiki", "/srv/b", data=DataRules(use="h1"), labels={"no": "host"})
    daemon.run(5.0)
    await daemon.ask("programs.remove", name="wiki")
    with pytest.raises(UsageError, match=REFUSAL):
        await put(daemon, "wiki", "/srv/b")


async def test_a_forgotten_host_does_not_count(daemon: ProgramsDaemon) -> None:
    names = {node: name for node, name in daemon.node.names().items() if name != "h2"}
    daemon.node.names = lambda: names
    assert (await put(daemon, "wiki", "/srv/b")).outcome == "created"


async def test_a_replaced_host_does_not_count(daemon: ProgramsDaemon) -> None:
    daemon.idle["h2"] = {}
    assert (await put(daemon, "wiki", "/srv/b")).outcome == "created"


async def test_only_the_newest_records_stay(
    daemon: ProgramsDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(removed_volumes, "REMOVED_MAX", 2)
    await run_and_remove(daemon, "/srv/c", on="h1")
    assert len(daemon.cluster.registry.read(List(REMOVED)).entries) == 2
    assert (await put(daemon, "blog", "/srv/a")).outcome == "created"
    with pytest.raises(UsageError, match=REFUSAL):
        await put(daemon, "wiki", "/srv/b")


async def test_a_full_store_lets_a_program_be_removed(daemon: ProgramsDaemon) -> None:
    submit = daemon.cluster.submit

    def full(command: Any) -> Any:
        if isinstance(command.operation, Put) and command.operation.key.startswith(REMOVED):
            raise Refused("full", "the store is full")
        return submit(command)

    daemon.cluster.submit = full
    await run_and_remove(daemon, "/srv/c", on="h1")
    assert not (await daemon.ask("programs.list")).programs


@pytest.mark.parametrize(("chosen", "skips"), [("h1", True), ("h2", False)])
async def test_a_choice_of_older_data_is_noted_once(daemon: ProgramsDaemon, chosen, skips) -> None:
    result = await put(daemon, "wiki", "/srv/b", data=DataRules(use=chosen))
    assert (result.skips_newer_data, "are on h2" in result.note) == (skips, skips)
    assert not (await put(daemon, "wiki", "/srv/b", data=DataRules(use=chosen))).skips_newer_data


@pytest.mark.parametrize(
    "options", [{"data": DataRules(use="h1")}, {"prefer": ("h1",)}, {"on": ("h1", "h2")}]
)
async def test_a_retired_host_blocks_no_release(daemon: ProgramsDaemon, options) -> None:
    await put(daemon, "wiki", "/srv/new", **options)
    daemon.run(5.0)
    names = {node: name for node, name in daemon.node.names().items() if name != "h1"}
    daemon.node.names = lambda: names
    result = await put(daemon, "wiki", "/srv/new", labels={"a": "b"}, **options)
    assert (result.outcome, "no member" in result.note) == ("changed", "data" not in options)
    with pytest.raises(Refused, match="there is no member 'h1'"):
        await put(daemon, "other", "/srv/other", **options)
