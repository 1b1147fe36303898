"""The leader's notes about hosts that get ready, and their wording for users."""

from __future__ import annotations

import pytest

from muster_protocol.programs.records import Place, Program, Task
from muster_protocol.scheduler.placement import Choice, is_refusal, why_none, why_not_moved
from muster_protocol.scheduler.progress_notes import reworded, step_of
from muster_protocol.types import NodeId

WEB = Program(task=Task(command=("serve",)))
RUNNING = Place(session="s", node="a", version=1)
CHECKING = "the hosts check whether they can run it"


def choices(why_not: str) -> list[Choice]:
    return [
        Choice(NodeId("a"), "a", "the host is drained", 0.0),
        Choice(NodeId("b"), "b", why_not, 0.0),
    ]


@pytest.mark.parametrize(
    ("why_not", "compared", "shown"),
    [
        ("it has not checked yet whether it can", CHECKING, f"{CHECKING}: waiting for b"),
        ("the last check still hangs", CHECKING, f"{CHECKING}: that takes long on b"),
        ("it pulls the image", "it pulls the image", "pulling the image"),
        ("its data go there first", "its data go there first", "copying its volume to b"),
        ("its data go there first: 6.4 MiB to go", "data go there first", "copying 6.4 MiB to b"),
        ("loading (3 s)", "loading ", "loading on b (3 s)"),
    ],
)
def test_a_host_that_gets_ready_has_not_refused(why_not: str, compared: str, shown: str) -> None:
    """`compared`: what commands of earlier releases look for."""
    assert not is_refusal(why_not)
    hosts = choices(why_not)
    for note in (why_none(WEB, RUNNING, hosts), why_not_moved(WEB, RUNNING, hosts, "b")):
        assert compared in note
        assert reworded(note) == shown


@pytest.mark.parametrize(
    "why_not", ["no such user", "b: no such user; it waits for b, whose data somebody has chosen"]
)
def test_a_refusal_is_no_progress(why_not: str) -> None:
    assert is_refusal(why_not)
    assert step_of(why_none(WEB, RUNNING, choices(why_not))) is None
    assert why_not_moved(WEB, RUNNING, choices(why_not), "b") == f"it cannot move to b: {why_not}"
