"""The engine, the size and the retention of a volume."""

import pytest

from muster_protocol.errors import UsageError
from muster_protocol.programs import declare, history, rollouts
from muster_protocol.programs.records import DataRules, Program, Task
from muster_protocol.programs.requirements import is_too_new
from muster_protocol.programs.rules.storage import size_note

GIB = 2**30


def program(engine="btrfs", **rules):
    task = Task(command=("true",), data="/srv/a", data_engine=engine)
    return Program(task=task, data=DataRules(**rules))


RUNNING = program(size_bytes=2 * GIB, keep=(24, 7))


def replaced_by(wanted):
    wanted = declare.completed(wanted, name="a", files=(), size=0)
    wanted = declare.with_choice(wanted, RUNNING, has_data=True, wall=0)
    return declare.changed(RUNNING, wanted, has_new_files=False, restart=False, wall=0)


@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        (program(), "needs a `data-size`"),
        (program("files", keep=(0, 0)), "`data-keep` needs `data-engine` btrfs"),
        (program("files", treelog=True), "`data-treelog` needs `data-engine` btrfs"),
        (program(""), "repeat --data-engine btrfs"),
        (program(size_bytes=2 * GIB), "repeat --data-keep 24h,7d"),
        (program(size_bytes=2 * GIB, keep=(24, 7), nocow=True), "cannot be changed"),
    ],
)
def test_a_change_without_effect_or_by_omission_is_refused(wanted, message):
    with pytest.raises(UsageError, match=message):
        replaced_by(wanted)


def test_only_another_engine_restarts_the_program():
    assert replaced_by(program(size_bytes=3 * GIB, keep=(0, 0))).version == RUNNING.version
    converted = replaced_by(program("files"))
    assert (converted.version, converted.task.data_engine) == (RUNNING.version + 1, "")


def test_a_mistyped_size_can_be_lowered_with_a_note():
    lowered = replaced_by(program(size_bytes=GIB, keep=(24, 7)))
    assert "only new ones get 1" in size_note(RUNNING, lowered)
    assert size_note(lowered, RUNNING) == ""


def test_a_rollback_keeps_the_storage():
    earlier = program("")
    for each in (
        history.with_volume_of(RUNNING, earlier),
        rollouts.returned(RUNNING, earlier, wall=0),
    ):
        assert (each.task, each.data) == (RUNNING.task, RUNNING.data)


def test_a_released_worker_gets_no_btrfs_volume():
    assert is_too_new(RUNNING, 5)
    assert not is_too_new(program(""), 5)
