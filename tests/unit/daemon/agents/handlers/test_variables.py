"""`variables.list`, and who may see, read and publish what of a variable."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from muster_protocol.access.rights import rights_of
from muster_protocol.agents.link import ProcessScope
from muster_protocol.agents.process_rights import ProcessRights
from muster_protocol.agents.result_history import History, Point, Row
from muster_protocol.agents.search import SearchState
from muster_protocol.agents.state import SavedState
from muster_protocol.agents.trials import Trials, joined
from muster_protocol.base.wire.framing import encode
from muster_protocol.control import permissions
from muster_protocol.control.methods import METHODS
from muster_protocol.control.visibility import visible
from muster_protocol.errors import Refused
from muster_protocol.programs.records import (
    PROGRAMS,
    STATES,
    AgentCode,
    Program,
    Task,
    record_bytes,
)
from muster_protocol.store.commands import Put
from testkit.program_cluster import ProgramsDaemon

HISTORY = History((Point(1.0, 4, 0.5),), (Row("secret", 3, 0.6), Row("other", 1, 0.2)), 4.0)
VARIABLE = {"is_kept": False, "known": joined(SearchState(), Trials(history=HISTORY))}


def run(daemon, name, state, digest="a"):
    program = Program(task=Task(agent=AgentCode(module="m", digest=digest * 64)))
    daemon.cluster.change(Put(PROGRAMS + name, record_bytes(program)))
    daemon.cluster.change(Put(STATES + name, encode(SavedState(1, digest * 64, encode(state)))))


async def test_only_variables_are_listed_also_after_an_agent_has_become_one():
    daemon = ProgramsDaemon()

    async def listed(name=""):
        rows = (await daemon.ask("variables.list", name=name)).variables
        return {row.name: [value.share for value in row.values] for row in rows}

    run(daemon, "knobs", VARIABLE)
    run(daemon, "knobs2", {"known": "something else"})
    assert await listed() == await listed() == {"knobs": [0.75]}
    run(daemon, "knobs2", VARIABLE, digest="b")
    assert await listed() == {"knobs": [0.75], "knobs2": [0.75]}
    assert await listed("knobs") == {"knobs": [0.75, 0.25]}


async def test_view_sees_the_figures_of_its_variables_and_use_also_their_values():
    daemon = ProgramsDaemon()
    for name in "abc":
        run(daemon, name, VARIABLE)
    seen = visible(await daemon.ask("variables.list"), rights_of(["view:a", "use:b"]))
    shown = [(row.name, row.values[0].label, row.values[0].mean) for row in seen.variables]
    assert shown == [("a", "(hidden)", 0.6), ("b", "secret", 0.6)]


def test_the_right_to_use_a_variable_lets_a_caller_only_read_its_own_replica():
    def check(method, key, grant, **more):
        params = METHODS[method].params(key=key, **more)
        permissions.check(method, params, rights_of([grant]), who="it")

    check("shared.read", "variable/a", "use:a")
    for key, grant in (("variable/b", "use:a"), ("variable/a", "view:a")):
        with pytest.raises(Refused):
            check("shared.read", key, grant)
    with pytest.raises(Refused):
        check("shared.put", "variable/a", "use:a", type="value", parts={"": "1"})


def test_a_limited_process_publishes_only_the_value_of_its_own_variable():
    rights = ProcessRights(ProcessScope(process="p", programs=("a",), digest="", may=("use:b",)))
    allowed = [
        (kind, name)
        for kind in ("variable.value.changed", "other.value.changed")
        for name in "ab"
        if rights.may_publish(SimpleNamespace(type=kind, data={"name": name}))
    ]
    assert allowed == [("variable.value.changed", "a")]
