"""Arrays to and from an agent, and puts meanwhile."""

from __future__ import annotations

import multiprocessing
from multiprocessing.synchronize import Event

import muster
from support.array_agent import Arrays
from support.drivers.array_calls import ArrayCalls
from support.drivers.muster_calls import MusterCalls
from support.drivers.serving import Done, Workload, WrongResult, serve


def array_calls(socket: str, action: str, megabytes: int) -> ArrayCalls:
    agent = muster.Client(socket).agent("arrays")
    return ArrayCalls(lambda array: agent.call(getattr(Arrays, action), array), megabytes)


def echo_until(socket: str, megabytes: int, has_begun: Event, must_stop: Event) -> None:
    try:
        calls = array_calls(socket, "echo", megabytes)
    finally:
        has_begun.set()
    while not must_stop.is_set():
        calls.once()


class PutsUnderLoad:
    """The arrays come from another process, so that the puts do not wait for its GIL."""

    def __init__(self, puts: Workload, socket: str, megabytes: int) -> None:
        self._puts = puts
        self._load = socket, megabytes

    def prepare(self) -> None:
        context = multiprocessing.get_context("spawn")
        has_begun = context.Event()
        self._must_stop = context.Event()
        arguments = (*self._load, has_begun, self._must_stop)
        self._process = context.Process(target=echo_until, args=arguments)
        self._process.start()
        has_begun.wait()

    def run(self, seconds: float) -> Done:
        return self._puts.run(seconds)

    def check(self, done: Done, /) -> None:
        self._must_stop.set()
        self._process.join()
        if self._process.exitcode:
            raise WrongResult("a call with an array has failed during the puts")
        self._puts.check(done)


class MusterArrays:
    """Arrays and puts go through the leader's daemon, except in the cell `local`."""

    version = muster.__version__

    def __init__(self, leader: str, of_agent: str, *_others: str) -> None:
        self._of_agent = of_agent
        self._leader = leader
        self._puts = MusterCalls(leader).workload("put")

    def workload(self, cell: str) -> Workload:
        kind, _, megabytes = cell.partition("/")
        if kind == "local":
            return array_calls(self._of_agent, "send", int(megabytes))
        if kind != "put":
            return array_calls(self._leader, kind, int(megabytes))
        return PutsUnderLoad(self._puts, self._leader, int(megabytes)) if megabytes else self._puts


if __name__ == "__main__":
    serve(MusterArrays)
