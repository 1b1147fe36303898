"""The leader's notes about hosts that get ready, and their wording for users."""

from __future__ import annotations

import pytest

from muster_protocol.programs.loading import loading
from muster_protocol.programs.reasons import Code, Reason
from muster_protocol.programs.records import Allocation, Program, Task
from muster_protocol.programs.released_reasons import OF_NOTE, received
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.placement import Choice, copying, is_refusal, why_none, why_not_moved
from muster_protocol.scheduler.progress_notes import reworded, step_of
from muster_protocol.types import NodeId

WEB = Program(task=Task(command=("serve",)))
RUNNING = Allocation(session="s", node="a", version=1)
CHECKING = "the hosts check whether they can run it"


def choices(why_not: Reason) -> list[Choice]:
    return [
        Choice(NodeId("a"), "a", "the host is drained", 0.0),
        Choice(NodeId("b"), "b", why_not, 0.0),
    ]


@pytest.mark.parametrize(
    ("why_not", "compared", "shown"),
    [
        (say(Code.UNCHECKED), CHECKING, f"{CHECKING}: waiting for b"),
        (say(Code.CHECK_HANGS), CHECKING, f"{CHECKING}: that takes long on b"),
        (say(Code.PULLING), "it pulls the image", "pulling the image"),
        (copying("b"), "its data go there first", "copying its volume to b"),
        (copying("b", 6_710_886), "data go there first", "copying 6.4 MiB to b"),
        (loading(3), "loading ", "loading on b (3 s)"),
    ],
)
def test_a_host_that_gets_ready_has_not_refused(why_not: Reason, compared: str, shown: str) -> None:
    """`compared`: what commands of earlier releases look for."""
    assert not is_refusal(why_not)
    hosts = choices(why_not)
    for note in (why_none(WEB, RUNNING, hosts), why_not_moved(WEB, RUNNING, hosts, "b")):
        assert compared in str(note)
        assert reworded(received(str(note), None, OF_NOTE)) == shown
        assert reworded(note) == shown


@pytest.mark.parametrize(
    "why_not", ["no such user", "b: no such user; it waits for b, whose data somebody has chosen"]
)
def test_a_refusal_is_no_progress(why_not: Reason) -> None:
    assert is_refusal(why_not)
    assert step_of(why_none(WEB, RUNNING, choices(why_not))) is None
    assert why_not_moved(WEB, RUNNING, choices(why_not), "b") == f"it cannot move to b: {why_not}"
