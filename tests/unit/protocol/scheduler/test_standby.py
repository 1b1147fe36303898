"""The trial processes that a worker keeps."""

from muster_protocol.programs.exchange import CheckProgram, StopInstance
from muster_protocol.programs.records import AgentCode, Task
from muster_protocol.worker.wanted_agents import ORPHANED_S, WantedAgents

AGENT = Task(agent=AgentCode(module="model"))


def test_a_host_that_only_builds_keeps_no_trial_process() -> None:
    wanted = WantedAgents()
    wanted.follow([CheckProgram("a", 1, AGENT, only_build=True)])
    assert wanted.versions(0.0) == {}


def test_an_import_outlives_a_session_until_the_leader_names_its_program() -> None:
    """A starved host would otherwise begin it again and again."""
    wanted = WantedAgents()
    wanted.follow([CheckProgram("a", 1, AGENT), CheckProgram("b", 2, AGENT)])
    wanted.orphan(10.0)
    wanted.follow([CheckProgram("web", 1, Task(command=("web",)))])
    assert wanted.versions(11.0) == {"a": 1, "b": 2}
    wanted.follow([StopInstance("a", "0", 7)])
    assert wanted.versions(12.0) == {"b": 2}
    assert wanted.versions(10.0 + ORPHANED_S) == {}
