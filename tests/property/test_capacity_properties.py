"""If the leader says that all programs find capacity after the death of a host, then they do."""

from __future__ import annotations

import itertools
from collections.abc import Mapping

from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.programs.exchange import HostFacts, HostLoad, WorkerRenewal
from muster_protocol.programs.records import Allocation, Program, Task
from muster_protocol.scheduler.capacity import Memory
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.worker_sessions import ReportedWorker
from muster_protocol.types import NodeId

N1, N2, N3 = NODES = [NodeId(f"{number:032x}") for number in range(3)]
NAMES = {node: f"n{number}" for number, node in enumerate(NODES, 1)}
KINDS = [
    Program(task=Task()),
    Program(task=Task(), replicas=2),
    Program(task=Task(), on=("n1", "n2")),
    Program(task=Task(), labels={"disk": "ssd"}),
]

programs = st.lists(st.tuples(st.sampled_from(KINDS), st.integers(1, 6), st.booleans()), max_size=5)
"""Each with its need, and whether another instance runs on n2."""


def may_run(program: Program, node: NodeId, *, runs_on_n2: bool) -> bool:
    is_wanted = NAMES[node] in (program.on or NAMES.values())
    return is_wanted and not (program.labels and node == N3) and not (runs_on_n2 and node == N2)


@given(programs, st.integers(-2, 12), st.integers(-2, 12), st.floats(0, 1))
def test_what_fits_has_an_arrangement(
    held: list[tuple[Program, int, bool]], free_2: int, free_3: int, load: float
) -> None:
    """Compared with all arrangements on the two hosts that are left."""
    free: Mapping[str, float] = {N1: 0, N2: free_2, N3: free_3}
    names = [f"p{number}" for number in range(len(held))]
    needs = {name: need for name, (_, need, _) in zip(names, held, strict=True)}
    others = {
        name
        for name, (program, _, runs) in zip(names, held, strict=True)
        if runs and program.replicas > 1
    }
    renews = {
        node: WorkerRenewal(
            1,
            node,
            False,
            HostFacts("b", {} if node == N3 else {"disk": "ssd"}),
            HostLoad(cpu=load if node == N2 else 0.5),
        )
        for node in NODES
    }
    hosts = Hosts(
        workers={node: ReportedWorker(node, renew) for node, renew in renews.items()},
        counts={N1: len(held), N2: len(others)},
        allocations=[
            *((name, Allocation(session="1", node=N1)) for name in names),
            *((name, Allocation(session="2", node=N2)) for name in sorted(others)),
        ],
        drains={},
        names=NAMES,
        memory=lambda: Memory(free, needs),
    )
    instances = {name: program for name, (program, _, _) in zip(names, held, strict=True)}
    before = [hosts.evaluate(name, program) for name, program in instances.items()]
    shortage = hosts.shortage(N1, list(instances.items()))
    assert before == [hosts.evaluate(name, program) for name, program in instances.items()], (
        "nothing moved"
    )
    takers = {
        name: [n for n in (N2, N3) if may_run(program, n, runs_on_n2=name in others)]
        for name, program in instances.items()
    }
    movable = [name for name in names if takers[name]]
    short = shortage.programs if shortage is not None else ()
    assert set(short) <= set(movable), "the others lack more than capacity"
    rest = [name for name in movable if name not in short]
    assert any(
        all(
            sum(needs[name] for name, to in zip(rest, chosen, strict=True) if to == node)
            <= max(0, free[node])
            for node in (N2, N3)
        )
        for chosen in itertools.product(*(takers[name] for name in rest))
    )
    if shortage is not None:
        largest = shortage.programs[0]
        assert shortage.needs_bytes == needs[largest] == max(map(needs.__getitem__, short))
        assert shortage.nearest in takers[largest]
        assert shortage.missing_bytes > 0
