"""A name of the Python library becomes public by choice, and never by accident."""

from __future__ import annotations

import importlib
import pkgutil
import zlib

import pytest

import muster
import muster.pydantic_ai
import muster.testing
from compat.promises import PACKAGES, documented_names, promises, public_library
from compat.test_promises import PROMISED, broken

NAMED_IN_PICKLES = {"muster.client.batches", "muster.client.typed"}
"""These packages keep their names although no promise lists them. Pools exchange pickles that name
the first with clients of other releases, and the second defines `muster.Lock` and the handles."""


@pytest.fixture(scope="module")
def public() -> list[str]:
    return list(public_library())


def test_the_promised_internal_names_are_frozen() -> None:
    """If this fails, restore the lines of `promises.txt`. Do not change the numbers."""
    handles = (
        "muster.client._requests.AsyncRequest",
        "muster.client.agents.AsyncAgentOf",
        "muster.client.batches.futures.PicklingExecutor",
        "muster.client.typed.",
        "muster.client.variable_handle.VariableHandle",
    )
    lines = PROMISED.read_text().splitlines()
    frozen = [line for line in lines if line.startswith(PACKAGES) and not line.startswith(handles)]
    assert (len(frozen), zlib.crc32("\n".join(frozen).encode())) == (1568, 2645824113)


def test_a_module_that_no_release_promised_begins_with_an_underscore() -> None:
    promised = {".".join(line.split(".")[:3]) for line in PROMISED.read_text().splitlines()}
    modules = {
        f"{package}.{module.name}"
        for package in PACKAGES
        for module in pkgutil.iter_modules(importlib.import_module(package).__path__)
        if not module.name.startswith("_")
    }
    assert modules - promised - NAMED_IN_PICKLES == set()


def test_the_reference_has_the_exported_names_and_the_handles_of_the_client() -> None:
    exported = {f"muster.{name}" for name in muster.__all__ if name != "__version__"}
    exported |= {
        f"muster.testing.{n}" for n, each in vars(muster.testing).items() if callable(each)
    }
    exported |= {f"muster.pydantic_ai.{name}" for name in muster.pydantic_ai.__all__}
    assert {
        path for path in documented_names() if not path.startswith("muster.client.")
    } == exported


@pytest.mark.slow
def test_the_next_release_promises_what_is_documented(public: list[str]) -> None:
    assert {
        "muster.Agent.migrate_entry(old)",
        "muster.Client.kv",
        "muster.Job.__enter__()",
        "muster.Program.replicas",
        "muster.NotFound is a MusterError",
    } <= set(public)
    assert any(line.startswith("muster.Program(*, task, replicas=") for line in public)


@pytest.mark.parametrize(
    "internal", ["muster.runtime", "needs_new_worker", "alike_since", "keeps_tape", "muster.Job("]
)
def test_the_next_release_adds_no_promise_of_an_internal(public: list[str], internal: str) -> None:
    assert [line for line in public if internal in line] == []


@pytest.mark.slow
def test_the_next_release_keeps_its_own_promises(public: list[str]) -> None:
    assert broken(public, promises(today=True)) == []
