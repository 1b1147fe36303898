"""The worker's decisions: see the stories in `machine.txt`."""

from __future__ import annotations

import itertools
import re
from pathlib import Path

import pytest

from muster_protocol.effects import DeadlineReached, Effect, Notify
from muster_protocol.programs.exchange import (
    AskToStop,
    CheckProgram,
    DataKnown,
    DataOrder,
    Exited,
    Finished,
    Fit,
    HealthChecked,
    HostData,
    HostFacts,
    HostLoad,
    InstanceVolume,
    Kill,
    Killed,
    Launch,
    LeaseUntil,
    Measured,
    NewCheck,
    Order,
    Poke,
    RenewalReply,
    RunInstance,
    SendRenewal,
    StopInstance,
    StopRequested,
    TryFit,
    Usage,
    WorkerReloaded,
)
from muster_protocol.programs.records import Task, VolumeVersion
from muster_protocol.programs.workloads import PROXY_COMMAND
from muster_protocol.types import NodeId
from muster_protocol.worker.machine import WorkerMachine
from muster_protocol.worker.renewals import UNANSWERED_MAX
from muster_protocol.worker.session_orders import BATCH_MAX
from testkit import stories

STORIES = Path(__file__).with_name("machine.txt")
SETTINGS = {
    "keep": ("may_overlap", True),
    "job": ("once", True),
    "slow": ("stop_within_s", 30.0),
    "short": ("limit_s", 2.0),
    "unit": ("unit", "db.service"),
    "data": ("data", "/srv/wiki"),
}
ALIKE = 1
"""A check asks for another health check of the instances from this version on."""

COPY = re.compile(r"(run|stop|check) (\w+)(?:/(\d+)@(\d+))?(?: v(\d+))?((?: \w+)*)")


class Worker:
    """Plays a story with the machine of a worker.

    An answer is for the newest renewal, or for the one that was `sent` at a time. `answers`: the
    leader answers each renewal from now on. `asleep`: the host is suspended until the next event.
    Renewals that say nothing new are left out.
    """

    def __init__(self) -> None:
        ids = itertools.count(1)
        self._machine: WorkerMachine | None = None
        self._fresh_id = lambda: f"{next(ids):032x}"
        self._renewals: list[tuple[float, SendRenewal]] = []
        self._revision = 0
        self._is_asleep = False
        self._answers: str | None = None
        self._said = ""

    def play(self, event: str, at: float) -> list[str]:
        what, rest = re.split(r"\b", event, maxsplit=2)[1:]
        if what == "start":
            replaces = tuple(f"{int(session):032x}" for session in rest.split())
            self._machine = WorkerMachine(
                facts=HostFacts(boot="b"), fresh_id=self._fresh_id, replaces=replaces, now=at
            )
            return self._handle(DeadlineReached(), at)
        if what == "answers":
            self._answers = rest
            return self._handle(Poke(), at)
        if what == "asleep":
            self._is_asleep = True
            return []
        self._is_asleep = False
        return self._handle(self._event(what, rest), at)

    def wait(self, until: float) -> list[tuple[float, list[str]]]:
        done = []
        while not self._is_asleep and self._machine is not None:
            due = self._machine.deadline
            if due is None or due > until:
                break
            if effects := self._handle(DeadlineReached(), due):
                done.append((due, effects))
        return done

    def _handle(self, event: object, at: float) -> list[str]:
        assert self._machine is not None
        effects = self._machine.handle(event, now=at)
        renewals = [(at, effect) for effect in effects if isinstance(effect, SendRenewal)]
        self._renewals += renewals
        described = [described for effect in effects if (described := self._describe(effect))]
        if renewals and self._answers is not None:
            described += self._handle(self._event("answer", self._answers), at)
        return described

    def _event(self, what: str, rest: str) -> object:
        if what in ("answer", "closed"):
            return self._answer(what, rest)
        if what in ("exited", "works", "hangs", "ails"):
            epoch, _, code = rest.removeprefix(" @").partition(" ")
            if what == "exited":
                code, _, interrupted = code.partition(" ")
                return Exited(int(epoch), int(code), was_interrupted=bool(interrupted))
            why = "" if what == "works" else "no answer"
            return HealthChecked(int(epoch), why, may_go_on=what != "hangs")
        if what == "killed":
            return Killed(int(rest.removeprefix(" @")))
        if what in ("can", "cannot"):
            name, _, asked = rest.strip().partition(" asked ")
            name, _, version = name.partition(" v")
            why_not = "no such user" if what == "cannot" else ""
            return Fit(name, int(version or 1), why_not, asked=float(asked or 0))
        if what == "runs":
            return Fit(rest.strip(), 1, "", runs_unit=True)
        if what == "has":
            name, number = rest.split()
            return DataKnown((HostData(name, VolumeVersion(12, int(number))),))
        if what == "reload":
            return WorkerReloaded({})
        return {"poke": Poke, "stop": StopRequested, "awake": DeadlineReached}[what]()

    def _answer(self, what: str, rest: str) -> RenewalReply:
        settings = dict(re.findall(r"(sent|revision) ([\d.]+)", rest))
        at = float(settings.get("sent", self._renewals[-1][0]))
        renew = next(sent.renew for when, sent in self._renewals if abs(when - at) < 0.005)
        self._revision += 1
        revision = int(settings.get("revision", self._revision))
        orders = None if ":" not in rest else tuple(map(_order, COPY.findall(rest)))
        return RenewalReply(
            renew.number, renew.session, b"", orders, is_closed=what == "closed", revision=revision
        )

    def _describe(self, effect: Effect) -> str:
        if isinstance(effect, SendRenewal):
            return self._renewal(effect)
        if isinstance(effect, Launch):
            run = effect.run
            return f"launch {run.name}/{run.slot}@{run.epoch}"
        if isinstance(effect, AskToStop):
            return f"ask @{effect.epoch} to stop"
        if isinstance(effect, Kill):
            return f"kill @{effect.epoch}"
        if isinstance(effect, NewCheck):
            return f"check @{effect.epoch} anew"
        if isinstance(effect, InstanceVolume):
            if effect.order is None:
                return f"give up the last picture of @{effect.epoch}"
            return f"send pictures of @{effect.epoch} to {' and '.join(effect.order.to)}"
        if isinstance(effect, Notify):
            return f"log: {effect.fields['why']}"
        if isinstance(effect, TryFit):
            return f"try {effect.check.name}"
        if isinstance(effect, Finished):
            return "finished"
        assert isinstance(effect, LeaseUntil)
        return "no timer" if effect.at is None else f"kernel timer at {effect.at:g}"

    def _renewal(self, effect: SendRenewal) -> str:
        renew = effect.renew
        parts = [f"renew {int(renew.session, 16)}"]
        parts += ["new"] * renew.is_new + ["leaving"] * renew.is_leaving
        parts += [f"for {int(session, 16)}" for session in renew.replaces]
        for state in renew.states:
            described = " as told" if state.was_asked_to_stop and state.code is not None else ""
            code = "" if state.code is None else f" {state.code}{described}"
            trouble = f" ({state.problem})" if state.problem and state.code is None else ""
            parts.append(f"@{state.epoch} {state.phase}{code}{trouble}")
        for fit in renew.fits:
            parts.append(f"{fit.name}: {'runs' if fit.runs_unit else fit.why_not or 'fits'}")
        parts += [f"{data.name} has {data.mark.number}" for data in renew.data or ()]
        text = ", ".join(parts)
        is_old, self._said = text == self._said, text
        return "" if is_old else text


def _order(found: tuple[str, ...]) -> Order:
    kind, name, slot, epoch, version, flags = found
    flags, _, asked = flags.partition(" asked ")
    if kind == "stop":
        return StopInstance(name, slot, int(epoch))
    flags, _, nodes = flags.partition(" to ")
    data = DataOrder(tuple(map(NodeId, nodes.split()))) if nodes else None
    settings = [SETTINGS[flag] for flag in flags.split()]
    task = Task(command=(PROXY_COMMAND if name == "proxy" else name,), **dict(settings))
    if kind == "check":
        return CheckProgram(name, int(version or 1), task, float(asked or 0), ALIKE)
    return RunInstance(name, slot, int(epoch), int(version or 1), task, data=data)


@pytest.mark.parametrize(
    ("limit_s", "described"), [(7_200.0, "7200 s"), (90.0, "90 s"), (0.5, "0.5 s")]
)
def test_users_learn_of_the_limit_that_a_job_has_exceeded(limit_s: float, described: str) -> None:
    machine = WorkerMachine(facts=HostFacts(boot="b"), fresh_id=lambda: "1" * 32, now=0.0)
    machine.handle(DeadlineReached(), now=0.0)
    task = Task(command=("dump",), once=True, may_overlap=True, limit_s=limit_s)
    run = RunInstance("dump", "0", 12, 1, task)
    machine.handle(RenewalReply(1, "1" * 32, b"", (run,), revision=1), now=0.1)
    life = machine.instances[12]
    machine.handle(DeadlineReached(), now=0.1 + limit_s)
    machine.handle(Exited(12, 0), now=0.2 + limit_s)
    assert (str(life.why), life.was_asked_to_stop) == (
        f"it ran for longer than its time limit of {described}",
        False,
    )


@pytest.mark.parametrize("title", stories.titles(STORIES))
def test_a_worker(title: str) -> None:
    stories.check(STORIES, title, Worker)


def test_a_worker_renews_before_each_batch_of_a_crowd() -> None:
    """After the death of a host, hundreds of instances are due on the others."""
    machine = WorkerMachine(facts=HostFacts(boot="b"), fresh_id=lambda: "1" * 32, now=0.0)
    renewals = _renewals(machine.handle(DeadlineReached(), now=0.0))
    orders = tuple(RunInstance("web", str(epoch), epoch, 1, Task()) for epoch in range(1, 301))
    started = 0
    for turn in range(1, 100):
        now, renew = 0.1 * turn, renewals[-1].renew
        answer = RenewalReply(renew.number, renew.session, b"", orders, revision=turn)
        effects = machine.handle(answer, now=now)
        launched = [effect.run.epoch for effect in effects if isinstance(effect, Launch)]
        assert len(launched) <= BATCH_MAX
        renewals = _renewals(effects)
        for epoch in launched:  # each start is news for the leader, and it answers only later
            renewals += _renewals(machine.handle(HealthChecked(epoch, ""), now=now))
        assert 1 <= len(renewals) <= UNANSWERED_MAX
        started += len(launched)
        if started == len(orders):
            return
    raise AssertionError(f"only {started} copies have started")


def test_a_renewal_reports_what_each_instance_uses() -> None:
    machine = WorkerMachine(facts=HostFacts(boot="b"), fresh_id=lambda: "1" * 32, now=0.0)
    first = _renewals(machine.handle(DeadlineReached(), now=0.0))[0].renew
    orders = tuple(RunInstance(name, "0", epoch, 1, Task()) for epoch, name in enumerate("ab", 7))
    machine.handle(RenewalReply(1, first.session, b"", orders, revision=1), now=0.1)
    measured = Measured(HostLoad(memory=0.5), {7: Usage(2**20, 0.5)})
    assert not _renewals(machine.handle(measured, now=0.2)), "this is no news"
    renew = _renewals(machine.handle(DeadlineReached(), now=2.0))[0].renew
    assert [(state.memory_bytes, state.cores) for state in renew.states] == [
        (2**20, 0.5),
        (None, None),
    ]


def test_a_renewal_reports_how_long_an_instance_has_waited_for_its_final_snapshot() -> None:
    machine = WorkerMachine(facts=HostFacts(boot="b"), fresh_id=lambda: "1" * 32, now=0.0)
    first = _renewals(machine.handle(DeadlineReached(), now=0.0))[0].renew
    orders = tuple(RunInstance(name, "0", epoch, 1, Task()) for epoch, name in enumerate("ab", 7))
    machine.handle(RenewalReply(1, first.session, b"", orders, revision=1), now=0.1)
    machine.handle(Killed(7), now=0.5)
    renew = _renewals(machine.handle(DeadlineReached(), now=3.0))[0].renew
    assert [state.down_s for state in renew.states] == [2.5, 0.0]


def _renewals(effects: tuple[Effect, ...]) -> list[SendRenewal]:
    return [effect for effect in effects if isinstance(effect, SendRenewal)]
