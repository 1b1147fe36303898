"""The leader's decisions: see the stories in `leader.txt`."""

from __future__ import annotations

import collections
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.base.wire.framing import Decoder
from muster_protocol.programs.declare import changed, held
from muster_protocol.programs.exchange import (
    CheckProgram,
    DataOrder,
    Fit,
    Gpu,
    HostData,
    HostFacts,
    HostLoad,
    InstanceState,
    Order,
    Phase,
    RunInstance,
    SentReplica,
    StopInstance,
    WorkerRenewal,
)
from muster_protocol.programs.loading import loading
from muster_protocol.programs.reasons import Code, cause_of
from muster_protocol.programs.records import (
    ALLOCATIONS,
    CLUSTER,
    DATA,
    DRAINS,
    LIVE,
    MOVES,
    PROGRAMS,
    RESUME,
    SESSIONS,
    UNDO,
    AgentCode,
    Allocation,
    DataRules,
    Drain,
    Health,
    Program,
    Task,
    VolumeVersion,
    record_bytes,
)
from muster_protocol.programs.wording import say
from muster_protocol.scheduler.changes import NOTHING, ClusterSignal, PlannedChange
from muster_protocol.scheduler.director import Director
from muster_protocol.scheduler.instances import FAILBACK_DELAY_S
from muster_protocol.scheduler.overview import OverviewRequest
from muster_protocol.scheduler.stored import StoredPrograms, StoredReader
from muster_protocol.store.commands import Command, Delete, DeletePrefix, Operation, Put
from muster_protocol.store.registry import Registry
from muster_protocol.types import NodeId
from testkit import stories

pytestmark = pytest.mark.slow

STORIES = Path(__file__).with_name("leader.txt")
LOOK_S = 0.25
PLACE = Decoder(Allocation)
PROGRAM = Decoder(Program)
MIDNIGHT = 1_767_225_600.0
"""The wall time at the beginning of each story: 2026-01-01, 0 o'clock UTC."""


class Host:
    """A host that obeys at once: an instance that should run runs, and one that should stop
    ends."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.node = NodeId(f"{ord(name):032x}")
        self.is_up = True
        self.cannot: dict[str, str] = {}
        self.memory = 0
        self.gpus: tuple[Gpu, ...] = ()
        self.data: dict[str, HostData] = {}
        """The directories of programs on its disk."""
        self.takes_s = 0.0
        """How long a first instance takes to arrive here."""
        self.is_old = self.is_full = False
        """Its worker, or its disk, takes no instances."""
        self.is_over_limit = False
        self.has_met_limit = True
        """False: its connections are new, and have not tried a snapshot yet."""
        """Its volumes are too large for snapshots of running programs."""
        self.is_broken = False
        """All instances fail here."""
        self.is_sick = False
        """The health checks of instances that start here fail."""
        self.import_s = 0.0
        self.is_tight = self.is_starved = False
        """Two versions of an agent do not fit here; an earlier release gives up its import."""
        self.imports: dict[tuple[str, int], float] = {}
        """The agents that it is ordered to check, and when the import of each has begun."""
        self.boots, self.booted = 1, MIDNIGHT - 1.0
        self._lives = self._number = 0
        self.at = 0.0
        self._sessions: tuple[str, ...] = ()
        """Those in its worker's file."""
        self._born: dict[int, float] = {}
        """When each instance has started, by epoch."""
        self.start()

    def start(self) -> None:
        """Another life of its worker."""
        self._lives += 1
        self.session = f"{ord(self.name):016x}{self._lives:016x}"
        self._sessions += (self.session,)
        self.states: dict[int, InstanceState] = {}
        self.sends: dict[str, DataOrder] = {}
        self.data = {name: replace(data, replicas=()) for name, data in self.data.items()}
        self._fits: dict[tuple[str, int], Fit] = {}
        self._is_new, self._is_leaving = True, False

    def leave(self) -> None:
        """End the worker in order."""
        self._is_leaving = True
        for epoch in self.states:
            self.end(epoch, -15, was_told=True)

    def end(self, epoch: int, code: int, *, was_told: bool = False) -> None:
        """It counts as one that has not lived for long."""
        ended = replace(self.states[epoch], phase=Phase.ENDED, code=code, age_s=0.0)
        self.states[epoch] = replace(ended, was_asked_to_stop=was_told)

    def renew(self) -> WorkerRenewal:
        self._number += 1
        for epoch, state in self.states.items():
            if state.phase is not Phase.ENDED:
                age_s = self.at - self._born.setdefault(epoch, self.at)
                self.states[epoch] = replace(state, age_s=age_s)
        states, fits = tuple(self.states.values()), tuple(self._fits.values())
        used = sum(state.memory_bytes or 0 for state in states)
        return WorkerRenewal(
            number=self._number,
            session=self.session,
            is_new=self._is_new,
            facts=HostFacts(
                str(self.boots),
                {"name": self.name},
                self.memory,
                booted=self.booted,
                gpus=self.gpus,
            ),
            load=HostLoad(
                1.0 - ord(self.name) / 1000, 1 - used / self.memory if self.memory else None
            ),
            states=states,
            fits=fits,
            replaces=self._sessions[:-1] if self._is_new else (),
            is_leaving=self._is_leaving,
            data=None if self.is_old else tuple(self.data.values()),
            version=features.VOLUME_MOVES.cluster_version if self.gpus else 0,
        )

    def take_pictures(self, hosts: Mapping[NodeId, Host], at: float) -> None:
        """Send instances to the hosts that the leader has named: every 30 s, and at the end."""
        for state in self.states.values():
            if (order := self.sends.get(state.name)) is None:
                continue
            number = LIVE if state.phase is Phase.ENDED else 1 + int(at // 30) * 30
            wall = MIDNIGHT + (at if number == LIVE else number - 1)
            mark, copies = VolumeVersion(state.epoch, number), []
            for other in map(hosts.__getitem__, order.to):
                lacks = max(0, int(other.takes_s - at))
                if other.is_up and other.is_full:
                    copies.append(SentReplica(other.node, why_not="its disk is full"))
                elif other.is_up and self.is_over_limit and self.has_met_limit and number != LIVE:
                    sent = SentReplica(other.node, why_not="too many files", is_over_limit=True)
                    copies.append(replace(sent, is_precopied=order.precopy and not lacks))
                elif other.is_up and lacks:
                    copies.append(SentReplica(other.node, missing_bytes=lacks))
                elif other.is_up:
                    other.data[state.name] = HostData(state.name, mark, wall)
                    copies.append(SentReplica(other.node, mark, wall))
            own = HostData(state.name, VolumeVersion(state.epoch, LIVE), MIDNIGHT + at, 100)
            own = replace(own, is_over_limit=self.is_over_limit)
            self.data[state.name] = replace(own, replicas=tuple(copies), asked=order.asked)

    def obey(self, orders: tuple[Order, ...]) -> list[str]:
        """Carry out all orders, and return those to stop an instance that runs."""
        self._is_new, lines_out = False, []
        named = [order.epoch for order in orders if not isinstance(order, CheckProgram)]
        self.states = {epoch: state for epoch, state in self.states.items() if epoch in named}
        checks = [(o.name, o.version) for o in orders if isinstance(o, CheckProgram)]
        self.imports = {key: self.imports.get(key, self.at) for key in checks}
        for order in orders:
            if isinstance(order, RunInstance) and order.data is not None:
                self.sends[order.name] = order.data
            if isinstance(order, CheckProgram):
                code = order.task.agent
                why_not = self.cannot.get(code.module if code is not None else order.name, "")
                why_not = self._import(order) or why_not
                self._fits[order.name, order.version] = Fit(
                    order.name, order.version, str(why_not), cause=cause_of(why_not)
                )
                self._check_anew(order, why_not)
            elif isinstance(order, RunInstance) and order.epoch not in self.states:
                assert order.data is not None or not order.task.data, "it starts with any data"
                phase = Phase.STARTING if self.is_sick else Phase.RUNNING
                state = InstanceState(order.name, order.slot, order.epoch, phase, 0.0)
                state = replace(state, version=order.version)
                memory = order.task.memory_bytes_max or None
                self.states[order.epoch] = replace(state, memory_bytes=memory)
                if self.is_broken:
                    self.end(order.epoch, 1)
            elif (
                isinstance(order, StopInstance)
                and self.states[order.epoch].phase is not Phase.ENDED
            ):
                lines_out.append(f"{self.name} stops {_named(f'{order.name}/{order.slot}')}")
                self.end(order.epoch, -15, was_told=True)
        return lines_out

    def _import(self, order: CheckProgram) -> str:
        """Why it has no verdict on an agent yet."""
        key = order.name, order.version
        running = (each for each in self.states.values() if each.phase is not Phase.ENDED)
        if self.is_tight and any(each.version < order.version for each in running):
            self.imports[key] = self.at
            return say(Code.LOAD_BLOCKED)
        for_s = self.at - self.imports[key]
        if self.is_starved:
            return say(Code.LOAD_TOO_SLOW, limit_s=10)
        return loading(for_s) if for_s < self.import_s else ""

    def _check_anew(self, order: CheckProgram, why_not: str) -> None:
        """Give instances the new health check of their program, if it succeeds."""
        for epoch, state in self.states.items():
            run = RunInstance(state.name, state.slot, epoch, state.version, order.task)
            if order.is_alike(run) and not why_not:
                self.states[epoch] = replace(state, version=order.version)


class Cluster:
    """Plays a story with the leader's machine, a store and hosts that obey."""

    def __init__(self) -> None:
        self._registry = Registry()
        self._reader = StoredReader()
        self._id = "cluster 1"
        self._by_name: dict[str, Host] = {}
        self._director: Director | None = None
        self._commands = 0
        self._at = self._ahead_s = self._quorate_since = 0.0
        self._apply(Put(CLUSTER, self._id.encode()))

    # --- the script ---------------------------------------------------------------------------

    def play(self, event: str, at: float) -> list[str]:
        first, _, rest = event.partition(" ")
        if first in self._by_name:
            self._host(self._by_name[first], rest)
        elif lines_out := getattr(self, f"_{first}")(rest):
            return lines_out
        return self._settle(at)

    def wait(self, until: float) -> list[tuple[float, list[str]]]:
        done = []
        while self._at + LOOK_S < until:
            self._at += LOOK_S
            if lines_out := self._settle(self._at):
                done.append((self._at, lines_out))
        self._at = until
        return done

    def _hosts(self, names: str) -> None:
        for name in names.split():
            self._by_name[name] = Host(name)

    def _host(self, host: Host, words: str) -> None:
        what, _, more = words.partition(" ")
        if what == "drained":
            self._apply(Put(DRAINS + host.node, record_bytes(Drain())))
        elif what == "undrained":
            self._apply(Delete(DRAINS + host.node))
        elif what in ("can", "cannot"):
            host.cannot[more] = "no such user" if what == "cannot" else ""
        elif what == "leaves":
            host.leave()
        elif what == "has":
            host.memory = int(more)
        elif what == "gpus":
            host.gpus = tuple(Gpu(f"GPU-{number}") for number in range(int(more)))
        elif what == "takes":
            host.takes_s = self._at + float(more)
        elif what == "loads":
            host.import_s = float(more)
        elif what == "is":
            host.is_tight, host.is_starved = more == "tight", more == "starved"
            host.is_old, host.is_full = more == "old", more == "full"
            host.is_sick = more == "sick"
        elif what == "reboots":
            host.boots, host.booted = host.boots + 1, MIDNIGHT + self._at + self._ahead_s
            host.is_up = True
            host.start()
        elif what == "loses":
            host.data.clear()
        else:
            host.is_up = what == "returns"
            host.start()

    def _leader(self, _: str) -> None:
        self._director = Director(now=self._at)

    def _power(self, _: str) -> None:
        """The power of all hosts fails, and the quorum is back at once. Hosts return one by one."""
        for host in self._by_name.values():
            host.is_up = False
            host.start()
        self._quorate_since = self._at
        self._leader("")

    def _run(self, words: str) -> None:
        """Declare a program, or change it."""
        name, *settings = words.split()
        fields = dict(setting for text in settings for setting in _settings(text))
        own = [key for key in fields if key in Task.__struct_fields__ and key != "replicas"]
        tasks = {key: fields.pop(key) for key in own}
        task = Task(command=(name,), **tasks)
        before = self._stored().programs.get(name)
        version = before.record.version + 1 if before is not None else 1
        wall = MIDNIGHT + self._at + self._ahead_s
        rules = DataRules() if task.data else None
        program = Program(task=task, version=version, declared_wall=wall, data=rules, **fields)
        self._put(name, program)

    def _agent(self, words: str) -> None:
        """Declare an agent with this code, or change it. The store keeps the version that has run
        before. `keyed`: it is a keyed class. Other words are as in `run`."""
        name, module, *more = words.split()
        stored = self._stored()
        before, allocation = stored.programs.get(name), stored.allocations.get((name, "0"))
        version = before.record.version + 1 if before is not None else 1
        if (
            before is not None
            and allocation is not None
            and allocation.record.version == version - 1
        ):
            self._apply(Put(UNDO + name, record_bytes(before.record)))
        code = AgentCode(module=module, keyed="keyed" in more)
        fields = dict(each for text in more if text != "keyed" for each in _settings(text))
        task = Task(agent=code, needs=fields.pop("needs", {}))
        self._put(name, Program(task=task, version=version, **fields))

    def _importers(self, name: str) -> list[str]:
        hosts = self._by_name.values()
        found = [host.name for host in hosts if any(key[0] == name for key in host.imports)]
        return [" ".join(found) or "nobody"]

    def _calls(self, name: str) -> list[str]:
        """Whether calls to an agent that does not run are refused at once."""
        assert self._director is not None
        names = {each.node: each.name for each in self._by_name.values()}
        view = self._director.overview(OverviewRequest(), self._stored(), names, now=self._at)
        return [
            "fail" if any(c.is_unloadable for c in view.instances if c.name == name) else "wait"
        ]

    def _check(self, name: str) -> None:
        """Change only the health check of a program."""
        program = self._stored().programs[name].record
        check = Health(target=f"127.0.0.1:{program.version}")
        wanted = replace(program, task=replace(program.task, health=check))
        self._put(name, changed(program, wanted, has_new_files=False, restart=False, wall=MIDNIGHT))

    def _hold(self, name: str) -> None:
        """`muster hold`, or `muster resume` if its schedule is held already."""
        program = self._stored().programs[name].record
        wall = MIDNIGHT + self._at + self._ahead_s
        self._put(name, held(program, is_held=not program.is_paused, wall=wall))

    def _stop(self, name: str) -> None:
        self._put(name, replace(self._stored().programs[name].record, is_wanted=False))

    def _ask(self, name: str) -> None:
        """`muster start`, for an extra run of a schedule."""
        wall = MIDNIGHT + self._at + self._ahead_s
        self._put(name, replace(self._stored().programs[name].record, asked_wall=wall))

    def _clocks(self, ahead: str) -> None:
        """Set the wall clocks of all hosts so many hours ahead of the true time."""
        self._ahead_s = float(ahead.split()[0]) * 3_600.0

    def _start(self, name: str) -> None:
        self._put(name, replace(self._stored().programs[name].record, is_wanted=True))

    def _rm(self, name: str) -> None:
        self._apply(Delete(PROGRAMS + name))

    def _move(self, words: str) -> None:
        copy, target = words.split()
        self._apply(Put(MOVES + copy, record_bytes(target)))

    def _end(self, words: str) -> None:
        """An instance ends by itself."""
        copy, code = words.split()
        for host in self._by_name.values():
            for epoch, state in host.states.items():
                if _named(f"{state.name}/{state.slot}") == copy and state.phase is Phase.RUNNING:
                    host.end(epoch, int(code))

    def _restore(self, _: str) -> None:
        """Begin another cluster with this store."""
        self._id = "cluster 2"
        self._registry.skip_revisions(1_000)
        self._reader = StoredReader()

    def _resume(self, _: str) -> None:
        self._apply(Put(RESUME, self._id.encode()))

    def _why(self, copy: str) -> list[str]:
        assert self._director is not None
        notes = {
            _named("/".join(each)): str(note) for each, note in self._director.outcome.notes.items()
        }
        return [notes.get(copy, "there is no reason")]

    def _without(self, host: str) -> list[str]:
        """The shortage that the leader expects if this host dies."""
        assert self._director is not None
        names = {each.node: each.name for each in self._by_name.values()}
        view = self._director.overview(OverviewRequest(), self._stored(), names, now=self._at)
        short = next(each.shortage for each in view.hosts if names[each.node] == host)
        if short is None:
            return ["all find room"]
        if short.needs_gpus:
            return [f"no GPUs for {', '.join(short.programs)}"]
        more = f"{names[short.nearest]} needs {short.missing_bytes} more"
        return [f"{', '.join(short.programs)} find no {short.needs_bytes}: {more}"]

    def _put(self, name: str, program: Program) -> None:
        self._apply(Put(PROGRAMS + name, record_bytes(program)))

    # --- the store and the leader -------------------------------------------------------------

    def _apply(self, operation: Operation) -> None:
        self._commands += 1
        self._registry.apply(Command(f"{self._commands:032x}", 1, 2**60, 0.0, operation))

    def _stored(self) -> StoredPrograms:
        return self._reader.read(self._registry.read, self._id)

    def _settle(self, at: float) -> list[str]:
        """Let the hosts renew and the leader decide, until nothing happens any more."""
        lines_out: list[str] = []
        while (director := self._director) is not None:
            hosts = {host.node: host for host in self._by_name.values()}
            for host in filter(lambda host: host.is_up, hosts.values()):
                host.take_pictures(hosts, at)
            stops = [stop for host in self._by_name.values() for stop in self._renew(host, at)]
            names = {host.node: host.name for host in self._by_name.values()}
            wall = MIDNIGHT + at + self._ahead_s
            since = MIDNIGHT + self._quorate_since
            steps = director.decide(self._stored(), names, now=at, wall=wall, quorate_since=since)
            for step in steps:
                self._apply(step.operation)
                is_of_states = isinstance(step.operation, DeletePrefix)
                if is_of_states or step.operation.key.startswith(DATA):
                    continue  # of a removed class, or the newest instance
                lines_out.append(self._describe(step))
            lines_out += stops + [_signal(signal) for signal in director.outcome.alerts]
            if not steps and not stops:
                break
        return lines_out

    def _renew(self, host: Host, at: float) -> list[str]:
        assert self._director is not None
        if not host.is_up:
            return []
        host.at = at
        renew = host.renew()
        self._director.worker_sessions.receive(host.node, renew, at)
        answer = self._director.answer(renew, self._stored(), now=at)
        if answer is None:
            return []
        if answer.is_closed:
            host.is_up = not renew.is_leaving
            host.start()
            return [f"{host.name} is told that its session is over"]
        return host.obey(answer.orders or ())

    def _describe(self, step: PlannedChange) -> str:
        """A change of the store, and its signals."""
        operation, signals = step.operation, [_signal(lines_out) for lines_out in step.signals]
        if operation == NOTHING:
            return ", ".join(signals)
        key = _named(operation.key.strip("\0"))
        if operation.key.startswith(SESSIONS):
            what = "open" if isinstance(operation, Put) else "close"
            return f"{what} {_name(operation.key.removeprefix(SESSIONS)[:16])}"
        if isinstance(operation, Delete):
            return f"forget {key}"
        if operation.key.startswith(ALLOCATIONS):
            return ", ".join([key.removeprefix("places/") + _allocation(operation.value), *signals])
        if operation.key.startswith(PROGRAMS):
            code = PROGRAM.decode(operation.value).task.agent
            return f"{key} is set to {code.module if code is not None else 'now'}"
        return f"this is the home of the programs: {operation.value.decode()}"


def _allocation(value: bytes) -> str:
    allocation = PLACE.decode(value)
    if allocation.session:
        return f" to {_name(allocation.node)}"
    if allocation.ended is None:
        return " is set to now"
    return f" free: {allocation.ended.why or f'code {allocation.ended.code}'}"


def _signal(signal: ClusterSignal) -> str:
    what = signal.type.removeprefix("cluster.agent.")
    if "lost" in signal.data:
        what += f" without {signal.data['lost_until'] - signal.data['lost_since']:.0f} s"
    return f"{what} {signal.data['runs']}" if "runs" in signal.data else what


def _named(copy: str) -> str:
    """An instance of a program that runs everywhere has the id of its node, which is not
    readable."""
    return re.sub(r"0{30}(..)$", lambda node: _name(node[1]), copy)


def _name(node: str) -> str:
    return chr(int(node, 16))


def _settings(text: str) -> list[tuple[str, object]]:
    """Fields of a program or a task."""
    name, _, value = text.partition("=")
    if name == "memory":
        return [("memory_bytes_max", int(value))]
    if name == "gpus":
        return [("needs", {"gpu": int(value)} if int(value) else {})]
    if name == "data":
        return [("data", f"/srv/{value}")]
    if name in ("on", "prefer"):
        return [(name, tuple(value.split("+")))]
    if name == "address":
        return [(name, value)]
    if name == "minutes":
        return [("cron", f"*/{value} * * * *"), ("zone", "UTC"), ("once", True)]
    if name == "at_boot":
        return [("at_boot", True), ("once", True), *_settings("everywhere")]
    if name == "everywhere":
        return [("everywhere", True), ("may_overlap", True)]
    return [(name, ("true",) if name == "where" else int(value) if value else True)]


@pytest.mark.parametrize("title", stories.titles(STORIES))
def test_a_leader(title: str) -> None:
    stories.check(STORIES, title, Cluster)


def test_a_snapshot_that_somebody_wants_has_a_number_above_all_answered_ones() -> None:
    """A new leader must not take the answer to its predecessor for one to itself."""
    cluster = Cluster()
    for at, event in ((0.0, "hosts a"), (0.0, "leader"), (0.0, "run wiki data=wiki")):
        cluster.play(event, at)
    cluster.wait(5.0)

    def asked() -> int:
        assert cluster._director is not None
        names = {host.node: host.name for host in cluster._by_name.values()}
        ask = OverviewRequest(sync="wiki")
        view = cluster._director.overview(ask, cluster._stored(), names, now=5.0)
        return view.data["wiki"].asked

    assert [asked(), asked()] == [1, 2]
    cluster.wait(10.0)
    cluster._leader("")
    assert asked() == 0  # it has not heard the host yet
    cluster.wait(15.0)
    assert asked() == 3


def test_a_unit_does_not_start_with_a_volume_that_no_host_has() -> None:
    """Somebody has mistyped it, and the true one would be safe nowhere."""
    cluster = Cluster()
    for event in ("hosts a b", "leader"):
        cluster.play(event, 0.0)
    task = Task(unit="web.service", data="/srv/wbe")
    cluster._put("web", Program(task=task, version=1, data=DataRules()))
    cluster.wait(5.0)
    assert not cluster._stored().allocations
    assert cluster._director is not None
    (note,) = map(str, cluster._director.outcome.notes.values())
    assert "no host has files in /srv/wbe: correct this" in note
    cluster._put("web", Program(task=task, version=2, data=DataRules(use="b", use_wall=MIDNIGHT)))
    cluster.wait(10.0)
    assert cluster._stored().allocations


@pytest.mark.parametrize(
    ("refusing", "use", "why"),
    [
        ("a", "", "a: no such user; no other host has files in /srv/web"),
        ("ab", "", "a, b: no such user"),
        ("ab", "b", "b: no such user; it waits for b, whose data somebody has chosen"),
    ],
)
def test_a_host_that_may_not_check_for_the_files_of_a_unit_is_named_first(
    refusing: str, use: str, why: str
) -> None:
    cluster = Cluster()
    for event in ("hosts a b", "leader", *(f"{host} cannot web" for host in refusing)):
        cluster.play(event, 0.0)
    task = Task(unit="web.service", data="/srv/web")
    rules = DataRules(use=use, use_wall=MIDNIGHT * bool(use))
    cluster._put("web", Program(task=task, version=1, data=rules))
    cluster.wait(5.0)
    assert cluster._director is not None
    assert list(cluster._director.outcome.notes.values()) == [why]


def test_the_shards_of_a_class_are_spread_evenly_and_only_the_surplus_moves() -> None:
    cluster, at, before = Cluster(), 0.0, {}

    def after(*events: str) -> tuple[str, int, list[str]]:
        """How many shares each host has then, how many have moved, and the signals."""
        nonlocal at, before
        lines_out = [line for event in events for line in cluster.play(event, at)]
        at += 25.0
        lines_out += [line for _, lines in cluster.wait(at) for line in lines]
        now = {
            copy: _name(entry.record.node)
            for copy, entry in cluster._stored().allocations.items()
            if entry.record.session
        }
        moved = sum(before.get(copy, node) != node for copy, node in now.items())
        before, held = now, collections.Counter(now.values())
        signals = [line.partition(", ")[2] for line in lines_out if ", " in line]
        shown = " ".join(f"{node}{count}" for node, count in sorted(held.items()))
        return shown, moved, [signal for signal in signals if signal]

    start = "hosts a b", "leader", "agent cart cart keyed"
    assert after(*start) == ("a32 b32", 0, ["started", "started"])
    assert after("hosts c") == ("a22 b21 c21", 21, ["moved", "moved"])
    assert after("agent cart cart keyed") == ("a22 b21 c21", 0, ["started"] * 3), "all at once"
    assert after("hosts d", "d cannot cart") == ("a22 b21 c21", 0, [])
    assert after("leader") == ("a22 b21 c21", 0, [])
    assert after("a drained")[:2] == ("b32 c32", 22)
    assert after("a undrained")[:2] == ("a21 b22 c21", 21)
    assert after("c dies") == ("a32 b32", 21, ["moved", "moved"])
    assert after("c is old", "c returns") == ("a32 b32", 0, []), "its worker has no such agents"
    assert after("c is new", "d can cart")[:2] == ("a22 b21 d21", 21), "c may die again"
    at += FAILBACK_DELAY_S
    assert after()[:2] == ("a16 b16 c16 d16", 16)
    assert after("rm cart") == ("", 0, [])


def test_shards_do_not_return_to_a_host_where_they_have_failed() -> None:
    """It has the fewest of them, so it would get them again and again."""
    cluster = Cluster()
    for event in ("hosts a b", "leader", "agent cart cart keyed"):
        cluster.play(event, 0.0)
    cluster.wait(10.0)
    cluster._by_name["c"] = Host("c")
    cluster._by_name["c"].is_broken = True

    def moved(until: float) -> int:
        lines_out = (line for _, lines in cluster.wait(until) for line in lines)
        return sum(line.startswith("cart/") and " to " in line for line in lines_out)

    assert moved(120.0) > 21
    assert moved(600.0) == 0
    held = collections.Counter(each.record.node for each in cluster._stored().allocations.values())
    assert sorted(held.values()) == [32, 32]


@pytest.mark.parametrize("command", ["move wiki/0 c", "a drained"])
def test_a_program_beyond_the_limits_stops_only_after_its_precopy(command: str) -> None:
    cluster = Cluster()
    for event in ("hosts a b c", "leader", "run wiki data=wiki", "b takes 90", "c takes 90"):
        cluster.play(event, 0.0)
    home = cluster._by_name["a"]
    home.is_over_limit = True

    def until(at: float) -> list[str]:
        return [line for _, lines in cluster.wait(at) for line in lines]

    until(10.0)
    assert not home.sends["wiki"].precopy
    cluster.play(command, 10.0)
    assert until(12.0) == []
    (receiver,) = home.sends["wiki"].to
    for at in range(20, 90, 10):
        assert until(at) == []
        assert home.sends["wiki"].to == (receiver,)
    assert "settled" in until(100.0)
    assert cluster._stored().allocations["wiki", "0"].record.node == receiver


def test_an_old_replica_of_this_run_does_not_count_as_a_precopy() -> None:
    cluster = Cluster()
    for event in ("hosts a b c", "leader", "run wiki data=wiki"):
        cluster.play(event, 0.0)
    home = cluster._by_name["a"]
    home.is_over_limit, home.has_met_limit = True, False
    cluster.wait(10.0)
    cluster.play("move wiki/0 c", 10.0)
    assert cluster.wait(20.0) == []
    home.has_met_limit = True
    assert "settled" in [line for _, lines in cluster.wait(30.0) for line in lines]
