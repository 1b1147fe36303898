"""A program keeps its DNS name, whatever is declared later."""

from __future__ import annotations

import itertools

import pytest

from muster_protocol.base import features
from muster_protocol.errors import Refused
from muster_protocol.programs.records import Program, Task
from muster_protocol.scheduler.names import named_programs
from testkit.program_cluster import ProgramsDaemon

NAMES = "shop_api", "shop-api", "Shop.API"


async def put(daemon, name, *words, once=False, rank=0):
    program = Program(task=Task(command=("serve", *words), once=once), name_rank=rank)
    return (await daemon.ask("programs.put", name=name, program=program, replace=True)).note


def owners(daemon):
    programs = {name: each.record for name, each in daemon.cluster.stored().programs.items()}
    return [name for name, each in named_programs(programs, ()).items() if each.host_name]


@pytest.mark.parametrize("names", [*itertools.permutations(NAMES)], ids=" ".join)
async def test_the_first_program_keeps_its_name_until_it_is_removed(names):
    first, second, _ = names
    daemon = ProgramsDaemon()
    for word in ("1", "2"):
        for name in names:
            note = await put(daemon, name, word, rank=7 * (name == first))
            assert (f"{first} keeps shop-api.muster.internal" in note) is (name != first)
            assert owners(daemon) == [first]
    await daemon.ask("programs.rollback", name=second, to=1)
    assert owners(daemon) == [first]
    await daemon.ask("programs.remove", name=first)
    assert owners(daemon) == [second]


async def test_a_job_that_becomes_a_service_takes_no_name():
    daemon = ProgramsDaemon()
    await put(daemon, "shop-api")
    await put(daemon, "shop-api", once=True)
    assert await put(daemon, "shop_api") == ""
    await daemon.ask("programs.rollback", name="shop-api", to=1)
    assert owners(daemon) == ["shop_api"]


async def test_an_older_cluster_refuses_only_a_program_that_would_take_a_name(monkeypatch):
    async def no_upgrade(_node, _feature):
        """As with `auto_upgrade = false`."""

    daemon = ProgramsDaemon()
    older = features.KEPT_NAMES.cluster_version - 1
    monkeypatch.setattr(daemon.node, "cluster_version", lambda: older)
    monkeypatch.setattr("muster.store.handlers.stored_records.until_cluster_version", no_upgrade)
    await put(daemon, "a-b")
    assert "a-b keeps" in await put(daemon, "a_b")
    await put(daemon, "c_d")
    with pytest.raises(Refused, match="DNS name of c_d needs cluster version"):
        await put(daemon, "c-d")
    assert not any(each.record.name_rank for each in daemon.cluster.stored().programs.values())
