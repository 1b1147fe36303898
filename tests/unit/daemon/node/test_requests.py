"""Each request is declared once, and what answers it fits its row."""

from __future__ import annotations

import inspect
from typing import Any

import pytest

from muster.control.requests import handler_of
from muster.node import service
from muster_protocol.control.bases import ChangeParams
from muster_protocol.control.methods import METHODS

ANSWERING = [kind for name, kind in vars(service).items() if name.endswith("Handlers")]

BY_ANOTHER = [f"programs.{word}" for word in ("put", "stop", "start", "use", "hold")]
"""Commands whose shared function writes the audit log."""


def handler(method: str) -> Any:
    return handler_of(method, ANSWERING)


@pytest.mark.parametrize("method", METHODS)
def test_a_handler_takes_and_gives_what_its_row_says(method: str) -> None:
    row, types = METHODS[method], inspect.get_annotations(handler(method))
    if "asks" in types:  # it answers all requests of a turn, one by one
        return
    params, *_ = types.values()
    assert params.split(".")[-1] == row.params.__name__
    assert row.result.__name__ in types["return"].replace("Takeover", "DoneResult")


@pytest.mark.parametrize("method", METHODS)
def test_the_store_recognises_changes_by_their_numbers(method: str) -> None:
    assert (METHODS[method].kind == "change") == issubclass(METHODS[method].params, ChangeParams)


def test_what_changes_nothing_is_a_read() -> None:
    """Otherwise `muster topology` says after a time-out that a change may have taken effect."""
    is_audited = {name: "audit" in inspect.getsource(handler(name)) for name in METHODS}
    kinds = {name: row.kind for name, row in METHODS.items()}
    assert [name for name in METHODS if kinds[name] == "read" and is_audited[name]] == []
    silent = [name for name in METHODS if kinds[name] == "command" and not is_audited[name]]
    # `exec.start` has left the event, and Patroni writes every two seconds.
    assert silent == ["exec.send", *BY_ANOTHER, "patroni.write"]
