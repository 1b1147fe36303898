"""The fast search for the best host equals the plain one: evaluate all hosts, take the first."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from muster_protocol.programs.exchange import Fit, HostFacts, HostLoad, WorkerRenewal
from muster_protocol.programs.records import Drain, Program, StoredRecord, Task
from muster_protocol.scheduler.capacity import Memory
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.worker_sessions import HostFits, ReportedWorker
from muster_protocol.types import NodeId

NODES = [NodeId(f"{number:032x}") for number in range(6)]
NAMES = {node: f"n{number}" for number, node in enumerate(NODES)}
PROGRAMS = {
    "any": Program(task=Task()),
    "on": Program(task=Task(), on=("n0", "n1", "n2")),
    "labelled": Program(task=Task(), labels={"disk": "ssd"}),
}

utilisations = st.sampled_from([None, 0.0, 0.2, 0.5, 0.51, 1.0])
hosts = st.builds(
    lambda load, has_ssd, whys: WorkerRenewal(
        1,
        "5" * 32,
        False,
        HostFacts(boot="b", labels={"disk": "ssd"} if has_ssd else {}),
        load,
        fits=tuple(Fit(name, 1, why) for name, why in zip(PROGRAMS, whys, strict=True)),
    ),
    st.builds(HostLoad, utilisations, utilisations, utilisations),
    st.booleans(),
    st.tuples(*[st.sampled_from(["", "", "", "", "no such user"])] * len(PROGRAMS)),
)
memories = st.builds(
    Memory,
    st.dictionaries(st.sampled_from(NODES), st.integers(-1, 9)),
    st.dictionaries(st.sampled_from(list(PROGRAMS)), st.integers(1, 4)),
)
changes = st.lists(st.tuples(st.sampled_from(list(PROGRAMS)), st.integers(-2, 5)), max_size=20)


@pytest.mark.slow
@given(st.lists(hosts, min_size=1, max_size=6), changes, st.sets(st.sampled_from(NODES)), memories)
def test_the_best_host_is_the_first_that_would_be_found_fit(
    renews: list[WorkerRenewal],
    changes: list[tuple[str, int]],
    drained: set[NodeId],
    memory: Memory,
) -> None:
    workers = {
        node: ReportedWorker(node, renew, answers=HostFits(renew.fits))
        for node, renew in zip(NODES, renews, strict=False)
    }
    drains = {node: StoredRecord(1, Drain()) for node in sorted(drained)}
    found = Hosts(
        workers=workers,
        counts={NODES[0]: 2},
        allocations=(),
        drains=drains,
        names=NAMES,
        memory=lambda: memory,
    )
    given_to: list[tuple[str, str]] = []
    for name, number in changes:
        program = PROGRAMS[name]
        fitting = [choice for choice in found.evaluate(name, program) if not choice.why_not]
        can_all = all(not fit.why_not for each in renews for fit in each.fits if fit.name == name)
        assert found.best(name, program) == (fitting[0] if can_all and fitting else None)
        if number < 0 and given_to:
            found.drop(*given_to.pop(number % len(given_to)))
        elif fitting:
            given_to.append((name, fitting[number % len(fitting)].node))
            found.add(*given_to[-1])
