"""The rows of the options agree with the records, and give the version gate."""

from __future__ import annotations

import pytest

from muster_protocol.programs.options import BY_PATH, DEFAULTS
from muster_protocol.programs.records import AgentCode, Container, Program, Task
from muster_protocol.programs.requirements import is_too_new, required_features


def test_each_field_has_a_row_so_that_no_diff_or_export_misses_it():
    fields = {
        f"{part}.{name}" for part, each in DEFAULTS.items() for name in each.__struct_fields__
    }
    parts = {"program.task", "program.data", "task.agent", "health.target", "health.command"}
    state = {"program.is_paused", "data.use_wall", "container.digest", "container.resolve"}
    assert fields - parts - state - {"agent.lock"} == set(BY_PATH)


@pytest.mark.parametrize(
    ("program", "versions"),
    [
        (Program(task=Task(once=True), on_failure="pause"), set()),
        (Program(task=Task(data="/a", address="invalid"), on_failure="rollback"), {3, 5}),
        (Program(task=Task(), on_failure="rollback"), {5}),
        (Program(task=Task(agent=AgentCode(module="a")), replicas=2), {3}),
        (Program(task=Task(members=(Task(),))), {3}),
        (Program(task=Task(members=(Task(),), data="/a")), {3, 5}),
        (Program(task=Task(members=(Task(once=True),))), {3, 5}),
        (
            Program(task=Task(members=(Task(container=Container(image="a", entrypoint=())),))),
            {3, 5},
        ),
    ],
)
def test_a_program_needs_the_versions_of_its_options(program, versions):
    assert {each.cluster_version for each in required_features(program)} == versions


BOUND = Container(image="a", publish=("10.0.0.9:80:80",))


@pytest.mark.parametrize(
    ("task", "oldest"),
    [
        (Task(like_cron=True), 0),
        (Task(data="/a"), 3),
        (Task(members=(Task(name="db"),)), 5),
        (Task(data="/a", address="10.0.0.9/24"), 5),
        (Task(data="/a", address="10.0.0.9/24", container=BOUND), 6),
        (Task(container=Container(image="a", digest="sha256:0")), 6),
    ],
)
def test_a_worker_needs_only_the_features_that_it_carries_out(task, oldest):
    program = Program(task=task, on_failure="rollback", fence=True)
    assert [version for version in range(7) if is_too_new(program, version)] == [*range(oldest)]
