"""A round waits for what served before, and for nothing else."""

from muster.hosts.commands.serving import ALL, Level, missing


def test_a_standby_that_has_not_returned_is_missing():
    assert missing({"standbys": 2}, {"standbys": Level(1, 2)}) == ["standbys (1 of 2)"]


def test_an_old_problem_is_not_awaited():
    assert not missing({"fronts": 2}, {"fronts": Level(2, 3), "new program": Level(0, 1)})


def test_what_the_operator_has_stopped_or_scaled_down_is_not_awaited():
    assert not missing({"stopped": 1, "web": 3}, {"web": Level(2, 2)})


def test_a_replacement_waits_for_all_that_is_wanted():
    assert missing({"replicas": ALL}, {"replicas": Level(1, 2)}) == ["replicas (1 of 2)"]
