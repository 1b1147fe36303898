"""Reasons between releases: the texts for earlier ones, and the codes of later ones."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
import pytest

from muster_protocol.base.wire.framing import Decoder, encode
from muster_protocol.programs.exchange import (
    CheckProgram,
    Fit,
    HostLoad,
    InstanceState,
    Measured,
    RunInstance,
)
from muster_protocol.programs.loading import building, loading
from muster_protocol.programs.reasons import Cause, Code, cause_of, code_of
from muster_protocol.programs.records import Allocation, Program, Task
from muster_protocol.programs.released_reasons import (
    OF_END,
    OF_HOST,
    OF_NOTE,
    OF_PROBLEM,
    OF_RECEIVER,
    received,
)
from muster_protocol.programs.wording import SENTENCES, say
from muster_protocol.scheduler import gpus
from muster_protocol.scheduler.placement import Choice, copying, is_refusal, why_none, why_not_moved
from muster_protocol.scheduler.progress_notes import step_of
from muster_protocol.worker.tracked import TrackedInstance

CHECK = CheckProgram("web", 1, Task())
JOB = Program(task=Task(needs={"gpu": 2}, once=True))
SERVICE = Program(task=Task(needs={"gpu": 2}))

# Release 0.4.0 compares these texts. Do not change them while it may be in a cluster.
HOSTS = {
    "loading (3 s)": loading(3),
    "loading (3 s, installing packages)": building(3),
    "loading (3 s, installing packages: downloading a (2MiB))": building(3, "downloading a (2MiB)"),
    "its packages cannot be installed: no index": say(Code.BUILD_FAILED, error="no index"),
    "its code was not loaded within 10 s": say(Code.LOAD_TOO_SLOW, limit_s=10.0),
    "the host has no GPU": gpus.why_too_few(needed=2, installed=0),
    "the host has only 1 GPU": gpus.why_too_few(needed=2, installed=1),
    "its data go there first": copying("n2"),
    "its data go there first: 6.4 MiB to go": copying("n2", 6_710_886),
    "it has not checked yet whether it can": say(Code.UNCHECKED),
    "the last check still hangs": say(Code.CHECK_HANGS),
    "it pulls the image": say(Code.PULLING),
    "it loads the new version once the running one has ended": say(Code.LOAD_BLOCKED),
    "its GPUs are in use": say(Code.GPUS_BUSY),
    "its free GPUs are reserved for programs that come first": say(Code.GPUS_RESERVED),
    "it has no replica of its volume yet": say(Code.NO_REPLICA),
    "musterd does not answer there": say(Code.UNRESPONSIVE),
}
NOTES = {
    "waiting for 2 free GPUs (3 ahead of it)": gpus.queued_note(JOB, ahead=3),
    "waiting for 2 free GPUs, but services hold the GPUs": gpus.blocked_note(JOB),
    "it needs 2 GPUs, but other services hold the GPUs": gpus.blocked_note(SERVICE),
    "the hosts check whether they can run it": say(Code.CHECKING),
    "the new leader waits for the hosts to report": say(Code.NEW_LEADER),
    "it starts when nothing of the former cluster can still run": say(Code.FORMER_CLUSTER),
    "x is unresponsive, and is fenced before this starts elsewhere": say(Code.FENCING, host="x"),
    "it waits for x, whose data somebody has chosen": say(Code.AWAITS_CHOSEN_HOST, host="x"),
    "it waits for x, which keeps the snapshot from before the new version": say(
        Code.AWAITS_SNAPSHOT, hosts="x"
    ),
    "no spare host is ready (x)": say(Code.NO_SPARE, hosts="x"),
    "the next run is not due yet": say(Code.NOT_DUE),
    "it still runs, so planned runs are left out": say(Code.RUNS_SKIPPED),
    "it still runs, and the next run waits for its end": say(Code.NEXT_RUN_WAITS),
    "waiting for its health check (so far: x)": say(Code.AWAITS_HEALTH, detail="x"),
    "its health check fails: x": say(Code.UNHEALTHY, detail="x"),
}
ENDS = {
    "its host was dead, cut off or too busy": say(Code.HOST_LOST),
    "the cluster did not renew this host's lease": say(Code.LEASE_EXPIRED),
    "the session of this host was closed": say(Code.SESSION_CLOSED),
    "it did not load: x": say(Code.LOAD_FAILED, error="x"),
    "it did not load": say(Code.LOAD_CRASHED),
}
PROBLEMS = {
    "loading (3 s)": loading(3),
    "it restarts, because it x": say(Code.MEMBER_RESTARTS, ending="x"),
}
RECEIVERS = {
    "somebody has changed the replica: x": say(Code.REPLICA_CHANGED, path="x"),
    "the program is about to get another directory": say(Code.OTHER_DIRECTORIES),
}


def sent(message):
    return Decoder(type(message)).decode(encode(message))


def relayed_by_0_4(message):
    """That release drops the fields that it does not know."""
    known = message.__struct_fields__.index("cause")
    return Decoder(type(message)).decode(encode(msgspec.structs.astuple(message)[:known]))


def reported(**fields) -> InstanceState:
    run = RunInstance("web", "0", 7, 1, Task())
    return TrackedInstance(run, 7, 0.0, **fields).state(Measured(HostLoad()), 1.0)


@pytest.mark.parametrize(
    ("texts", "patterns"),
    [
        (HOSTS, OF_HOST),
        (NOTES, OF_NOTE),
        (ENDS, OF_END),
        (PROBLEMS, OF_PROBLEM),
        (RECEIVERS, OF_RECEIVER),
    ],
)
def test_the_released_texts_are_still_sent_and_understood(texts, patterns):
    for text, reason in texts.items():
        assert str(reason) == text
        assert code_of(received(text, None, patterns)) is code_of(reason)


@pytest.mark.parametrize("reason", HOSTS.values(), ids=str)
def test_a_note_about_a_host_shows_the_same_step_without_its_cause(reason):
    choices = [Choice("a", "n1", "the host is drained", 0.0), Choice("b", "n2", reason, 0.0)]
    for note in (
        why_none(JOB, Allocation(), choices),
        why_not_moved(JOB, Allocation(), choices, "n2"),
    ):
        parsed = received(str(note), None, OF_NOTE)
        assert step_of(parsed) == step_of(note)
        assert gpus.needs_more_gpus(parsed) == gpus.needs_more_gpus(note)


@pytest.mark.parametrize("pass_on", [sent, relayed_by_0_4])
def test_the_reasons_of_a_worker_reach_the_leader(pass_on):
    for reason in (say(Code.PULLING), loading(3), building(3, "downloading a (2MiB)"), "no", ""):
        assert pass_on(CHECK.reply(reason)).reason == reason
    for reason in ENDS.values():
        assert pass_on(reported(why=reason)).reason == reason
    for reason in PROBLEMS.values():
        assert code_of(pass_on(reported(problem=reason)).problem_reason) is code_of(reason)


def test_the_output_of_a_program_is_never_taken_for_a_reason():
    for output in (*HOSTS, *NOTES, *ENDS, *PROBLEMS):
        state = sent(reported(why=output, problem=output))
        assert state.reason == state.problem_reason == output
        reply = sent(CHECK.reply(output)).reason
        assert is_refusal(reply)
        note = why_none(JOB, Allocation(), [Choice("a", "n1", reply, 0.0)])
        assert step_of(received(str(note), cause_of(note), OF_NOTE)) is None


def test_a_code_of_a_later_release_is_passed_on_and_counts_as_a_refusal():
    later = {"code": "too-warm", "celsius": [90]}
    fit = Decoder(Fit).decode(
        encode(["web", 1, "it pulls the image", False, 0.0, False, False, later])
    )
    assert code_of(fit.reason) is Code.OTHER
    assert is_refusal(fit.reason)
    assert cause_of(fit.reason) == Cause("too-warm")


def test_each_code_has_a_sentence_and_a_row_in_the_reference():
    assert {*SENTENCES, Code.OTHER} == set(Code)
    page = Path(__file__).parents[4] / "docs/reference/reasons.md"
    assert re.findall(r"(?m)^\| `([a-z-]+)` \|", page.read_text()) == list(Code)[1:]
