"""The backend for joblib, on an executor that runs its calls in this process."""

import os
from pathlib import Path

import joblib
import pytest

import muster.joblib  # noqa: F401 (it registers the backend)
from muster.client.batches import pickling
from muster.testing.executor import InlineExecutor
from testkit.object_graphs import random_call


def run(calls, **options):
    with joblib.parallel_config(backend="muster", pool=InlineExecutor()):
        return joblib.Parallel(2, pre_dispatch="all", batch_size=1, **options)(calls)


def test_objects_that_are_one_in_the_caller_stay_one():
    calls = [random_call(seed, with_object_arrays=True) for seed in range(30)]
    assert run(calls) == [function(*args, **kwargs) for function, args, kwargs in calls]


@pytest.mark.parametrize("count", [1_000, 5_000])
def test_a_data_set_travels_once_beside_its_own_items(monkeypatch, count):
    parts = set()
    add = InlineExecutor._add
    monkeypatch.setattr(
        InlineExecutor, "_add", lambda self, call: (parts.update(call.parts), add(self, call))
    )
    rows = [{"text": f"{number:100}"} for number in range(count)]
    is_item = joblib.delayed(lambda some, rows, index: some[0] is rows[index])
    assert run(is_item(rows[n : 100 + 2 * n], rows, n) for n in range(9)) == [True] * 9
    assert len(parts) == 1


def enter(directory):
    os.chdir(directory)
    with Path("log").open("a") as log:
        log.write("x")


def read_and_leave():
    text = Path("log").read_text()
    os.chdir("..")
    return text


def test_an_initializer_runs_once_for_each_parallel(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path.parent)
    calls = [joblib.delayed(read_and_leave)()] * 2
    options = {"initializer": enter, "initargs": [tmp_path]}
    assert run(calls, **options) == ["x", "x"]
    with joblib.parallel_config(backend="muster", pool=InlineExecutor(), **options):
        assert joblib.Parallel(2)(calls[:1]) == ["xx"]
    monkeypatch.delattr(pickling, "_initialize")  # as in a pool of release 0.5.0
    assert run(calls, **options) == ["xxx", "xxxx"]


def test_the_error_of_an_initializer_reaches_the_caller():
    with pytest.raises(ZeroDivisionError):
        run([joblib.delayed(abs)(1)], initializer=divmod, initargs=(1, 0))


def test_an_option_without_an_effect_gets_a_warning():
    with pytest.warns(UserWarning, match="maxtasksperchild has no effect"):
        assert run([joblib.delayed(abs)(-1)], maxtasksperchild=1) == [1]
