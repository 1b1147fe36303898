"""Plans of simulations: the faults and their frequency, the network and the load. A scenario file
has the plan, or it is generated from a seed.

Generating plans is swarm testing (Groce et al., ISSTA 2012). A run with some features left out
finds more bugs than one with all of them, because features mask each other: a cluster that loses
power every ten seconds never takes a snapshot. So a coin decides whether a run has a kind of fault,
and its frequency is random too. The plan is printed before the run, and the seed alone repeats it.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import Annotated, Any, Final, Literal

import msgspec

from muster.base.config.text_files import parse_toml, read_text
from muster.base.world import SeededEntropy
from muster_protocol.errors import UsageError
from muster_simulator.checkers.expectations import Expected
from muster_simulator.cluster import SIZE_MAX
from muster_simulator.faults import (
    KINDS,
    AnyFault,
    BadLink,
    BitRot,
    Clog,
    Crash,
    Cut,
    DiskError,
    DriftClock,
    Flap,
    FullDisk,
    HungDisk,
    Isolate,
    KillWorker,
    Lossy,
    OldStreams,
    Partition,
    Pause,
    PauseMachine,
    PowerOff,
    ResetStreams,
    Seats,
    SlowDisk,
    SlowReader,
    StepClock,
    Stop,
    Suspend,
    check_fault,
    describe,
)
from muster_simulator.network import MTU_BYTES, Link
from muster_simulator.simulation import CLOCK_PPM_MAX, PROGRAMS_MAX, SimulationPlan, Timed
from muster_simulator.workload import Workload

# --- scenario -------------------------------------------------------------------------------------
# Scenario files: a cluster, and the faults that happen to it at given times.
#
#     name = "rolling restart"
#     nodes = 3                  # n1, n2, n3
#     witness = true             # n3 only votes; the others found the cluster
#     for_s = 120                # length of the phase with faults and requests
#     recover_s = 30             # how soon the cluster must recover afterwards
#     clock_ppm = 200            # the largest error of monotonic clocks
#     programs = 2               # programs that run on the hosts
#
#     [workload]                 # see `workload.Workload`
#     rate_per_s = 20
#
#     [link]                     # all paths between nodes: see `links.Link`
#     loss = 0.01
#
#     [expect]                   # additional checks: see `checkers.expectations`
#     leaders_max = 1
#
#     [[fault]]                  # see `faults`; `do` names the kind
#     at_s = [10, 40, 70]        # seconds after the founding; one or several
#     do = "stop"
#     node = "leader"
#     for_s = 5
#
# The file is read strictly: an unknown key is an error with its place. The seed is not in the file.
# It decides everything random (delays, losses, the node for "any", the clients' requests), and any
# seed is valid.

Instant = Annotated[float, msgspec.Meta(ge=0, le=86_400)]
FILE_BYTES_MAX = 1024 * 1024


class Scenario(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The content of a file. The `fault` tables are decoded one by one."""

    name: Annotated[str, msgspec.Meta(max_length=200)] = ""
    nodes: Annotated[int, msgspec.Meta(ge=1, le=SIZE_MAX)] = 3
    witness: bool = False
    for_s: Annotated[float, msgspec.Meta(gt=0, le=86_400 * 30)] = 60.0
    recover_s: Annotated[float, msgspec.Meta(gt=0, le=86_400)] = 60.0
    workload: Workload = Workload()
    expect: Expected = Expected()
    clock_ppm: Annotated[float, msgspec.Meta(ge=0, le=CLOCK_PPM_MAX)] = 0.0
    programs: Annotated[int, msgspec.Meta(ge=0, le=PROGRAMS_MAX)] = 0
    link: dict[str, float | str] = {}
    fault: list[dict[str, Any]] = []


def load_plan(path: str, *, seed: str) -> SimulationPlan:
    """The plan of a scenario file for a seed. Errors: UsageError with file and place."""
    try:
        tables = parse_toml(read_text(path, bytes_max=FILE_BYTES_MAX), path)
    except OSError as error:
        raise UsageError(f"{path}: {error.strerror}") from error
    scenario: Scenario = _converted(tables, Scenario, path)
    link = _link(scenario.link, path)
    faults = [
        timed
        for number, table in enumerate(scenario.fault, start=1)
        for timed in _timed(table, f"{path}: fault {number}")
    ]
    return SimulationPlan(
        seed=seed,
        name=scenario.name,
        nodes=scenario.nodes,
        witness=scenario.witness,
        for_s=scenario.for_s,
        recover_s=scenario.recover_s,
        link=link,
        clock_ppm=scenario.clock_ppm,
        programs=scenario.programs,
        workload=scenario.workload,
        expect=scenario.expect,
        faults=tuple(sorted(faults, key=lambda timed: timed.at_s)),
    )


def check_plan(plan: SimulationPlan, path: str) -> None:
    """Errors: UsageError for a fault that could never happen in this run."""
    if plan.witness and plan.nodes == 1:
        raise UsageError(f"{path}: a witness alone founds no cluster")
    for timed in plan.faults:
        reason = check_fault(timed.fault, plan.nodes)
        if timed.at_s >= plan.for_s:
            reason = f"the run has {plan.for_s:g} s"
        if reason:
            raise UsageError(f"{path}: {describe(timed.fault)} at {timed.at_s:g} s: {reason}")


def _timed(table: dict[str, Any], where: str) -> list[Timed]:
    rest = dict(table)
    if "at_s" not in rest:
        raise UsageError(f"{where}: at_s is missing: when does it begin?")
    instants = rest.pop("at_s")
    kind = KINDS.get(str(rest.get("do")))
    if kind is None:
        raise UsageError(f"{where}: do = {rest.get('do')!r}: one of {', '.join(KINDS)}")
    del rest["do"]
    fault: AnyFault = _converted(rest, kind, where, tag="do")
    several = instants if isinstance(instants, list) else [instants]
    if not several:
        raise UsageError(f"{where}: at_s is empty: when does it begin?")
    return [
        Timed(at_s=_converted(instant, Instant, f"{where}: at_s"), fault=fault)
        for instant in several
    ]


def _link(values: dict[str, float | str], path: str) -> Link:
    known = list(Link.__struct_fields__)
    _reject_unknown_keys(values, known, f"{path}: link")
    link: Link = _converted(values, Link, f"{path}: link")
    return link


def _reject_unknown_keys(values: dict[str, Any], known: list[str], where: str) -> None:
    unknown = [name for name in values if name not in known]
    if unknown:
        raise UsageError(f"{where}: there is no {unknown[0]!r}; one of {', '.join(known)}")


def _converted(value: Any, kind: Any, where: str, *, tag: str = "") -> Any:
    if isinstance(value, dict) and issubclass(kind, msgspec.Struct):
        _reject_unknown_keys(value, list(kind.__struct_fields__), where)
        for table, struct in (("workload", Workload), ("expect", Expected)):
            if isinstance(value.get(table), dict):
                _reject_unknown_keys(
                    value[table], list(struct.__struct_fields__), f"{where}: {table}"
                )
        if tag:
            value = {**value, tag: kind.__struct_config__.tag}
    _only_finite(value, where)
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError as error:
        raise UsageError(f"{where}: {error}") from error


def _only_finite(value: Any, where: str) -> None:
    """Refuse TOML's nan and inf, which pass every limit."""
    if isinstance(value, dict):
        for name, each in value.items():
            _only_finite(each, f"{where}: {name}")
    elif isinstance(value, list):
        for each in value:
            _only_finite(each, where)
    elif isinstance(value, float) and not math.isfinite(value):
        raise UsageError(f"{where}: {value} is no number to simulate with")


# --- swarm ----------------------------------------------------------------------------------------

SIZES: Final = (3, 3, 3, 5, 5, 4, 2, 1)
"""Mostly the sizes that users run. Even and small clusters have special majorities."""

FAULT_S: Final = (0.5, 20.0)
"""The length of a fault: from less than a heartbeat to more than every timeout."""

GAP_S: Final = (2.0, 20.0)
"""The mean time between two faults. In some runs they overlap, in others they do not."""

FaultGenerator = Callable[[random.Random, int], AnyFault]


def _node(rng: random.Random, nodes: int) -> str:
    """Prefer the leader, as the most interesting node."""
    return rng.choice(("leader", "follower", f"n{rng.randint(1, nodes)}"))


def _some(rng: random.Random, nodes: int) -> tuple[str, ...]:
    names = [f"n{number}" for number in range(1, nodes + 1)]
    return tuple(sorted(rng.sample(names, rng.randint(1, nodes))))


def _for_s(rng: random.Random) -> float:
    return round(rng.uniform(*FAULT_S), 3)


GENERATORS: Final[dict[str, FaultGenerator]] = {
    "crash": lambda rng, n: Crash(node=_node(rng, n), for_s=_for_s(rng)),
    "power-off": lambda rng, n: PowerOff(
        nodes=_some(rng, n), tear=rng.random() < 0.7, for_s=_for_s(rng)
    ),
    "power-off-all": lambda rng, _: PowerOff(tear=rng.random() < 0.7, for_s=_for_s(rng)),
    "stop": lambda rng, n: Stop(node=_node(rng, n), for_s=_for_s(rng)),
    "pause": lambda rng, n: Pause(node=_node(rng, n), for_s=_for_s(rng)),
    "isolate": lambda rng, n: Isolate(node=_node(rng, n), for_s=_for_s(rng)),
    "isolate-one-way": lambda rng, n: Isolate(
        node=_node(rng, n), way=rng.choice(("in", "out")), for_s=_for_s(rng)
    ),
    "cut": lambda rng, n: Cut(
        a=_node(rng, n), b=_node(rng, n), one_way=rng.random() < 0.5, for_s=_for_s(rng)
    ),
    "split": lambda rng, n: Partition(nodes=_some(rng, n), for_s=_for_s(rng)),
    "flap": lambda rng, n: Flap(
        node=_node(rng, n), period_s=round(rng.uniform(0.3, 4.0), 3), for_s=_for_s(rng)
    ),
    "lossy": lambda rng, _: Lossy(
        loss=round(rng.uniform(0.0, 0.3), 3),
        duplicate=round(rng.uniform(0.0, 0.1), 3),
        delay_s=round(rng.uniform(0.0005, 0.05), 4),
        jitter_s=round(rng.uniform(0.0005, 0.2), 4),
        for_s=_for_s(rng),
    ),
    "slow-disk": lambda rng, n: SlowDisk(
        node=_node(rng, n), fsync_s=round(rng.uniform(0.02, 1.5), 3), for_s=_for_s(rng)
    ),
    "full-disk": lambda rng, n: FullDisk(
        node=_node(rng, n), for_s=_for_s(rng), room_bytes=rng.randrange(4_096)
    ),
    "hung-disk": lambda rng, n: HungDisk(node=_node(rng, n), for_s=_for_s(rng)),
    "slow-reader": lambda rng, n: SlowReader(node=_node(rng, n), for_s=_for_s(rng)),
    "clog": lambda rng, n: Clog(a=_node(rng, n), b=_node(rng, n), for_s=_for_s(rng)),
    "reset-streams": lambda rng, n: ResetStreams(a=_node(rng, n), b=_node(rng, n)),
    "step-clock": lambda rng, n: StepClock(
        node=_node(rng, n), by_s=round(rng.uniform(-1e5, 1e5), 1), for_s=_for_s(rng)
    ),
}

LATER_GENERATORS: Final[dict[str, FaultGenerator]] = {
    "disk-error": lambda rng, n: DiskError(
        node=_node(rng, n), action=rng.choice(("read", "write", "sync", "sync")), for_s=_for_s(rng)
    ),
    "bit-rot": lambda rng, n: BitRot(node=_node(rng, n), for_s=_for_s(rng)),
    "drift-clock": lambda rng, n: DriftClock(
        node=_node(rng, n), by_ppm=round(rng.uniform(-1e5, 1e5)), for_s=_for_s(rng)
    ),
    "old-streams": lambda rng, n: OldStreams(
        a=_node(rng, n),
        b=_node(rng, n),
        broken_after_s=round(rng.uniform(0.05, 2.0), 3),
        for_s=_for_s(rng),
    ),
}
"""Kinds of faults that were added later. They have a random stream of their own, so that older
seeds still generate the same values for all others."""

PROGRAM_GENERATORS: Final[dict[str, FaultGenerator]] = {
    "kill-worker": lambda rng, n: KillWorker(node=_node(rng, n)),
    "suspend": lambda rng, n: Suspend(node=_node(rng, n), for_s=_for_s(rng)),
    "pause-machine": lambda rng, n: PauseMachine(node=_node(rng, n), for_s=_for_s(rng)),
}
"""Faults of runs with programs, which also have a random stream of their own."""

CLOCKS_PPM: Final = (0.0, 100.0, 1_000.0)
"""Errors of monotonic clocks: a quartz is wrong by about 50 ppm, and NTP slews by 500."""

PROGRAMS_FRACTION: Final = 0.3
"""The fraction of runs in which hosts run programs."""

KEEPERS_FRACTION: Final = 0.7
"""The fraction of those runs in which keepers grant the leases."""

WITNESS_FRACTION: Final = 0.15
"""The fraction of runs with a witness, among those with at least three nodes."""

LATER_FRACTION: Final = 0.3
"""The fraction of runs with some of the later kinds, so that most older seeds give the same run."""


def _bad_link(rng: random.Random, nodes: int) -> BadLink:
    return BadLink(
        a=_node(rng, nodes),
        b=_node(rng, nodes),
        one_way=rng.random() < 0.5,
        delay_s=round(rng.uniform(0.0005, 0.05), 4),
        jitter_s=round(rng.uniform(0.0, 0.1), 4),
        tail_s=rng.choice((0.0, 0.0, 0.01, 0.1)),
        loss=rng.choice((0.0, 0.05, 0.3)),
        duplicate=rng.choice((0.0, 0.1)),
        reorder=rng.choice((0.0, 0.3)),
        reorder_s=round(rng.uniform(0.001, 0.3), 4),
        mtu_bytes=rng.choice((MTU_BYTES, 1_200, 500)),
        bandwidth_bytes_s=rng.choice((0.0, 1e6, 2e4)),
        for_s=_for_s(rng),
    )


def _seats(rng: random.Random, nodes: int) -> Seats:
    change: Literal["size", "add", "remove"] = rng.choice(
        ("size", "add", "add", "remove", "remove")
    )
    return Seats(node=_node(rng, nodes), change=change, size=rng.choice((1, 3, 3, 5)), for_s=5.0)


def generate_plan(
    seed: str, *, nodes: int | None = None, for_s: float = 60.0, has_programs: bool | None = None
) -> SimulationPlan:
    """The plan of this seed. If `nodes` is None, the size is random too, and if `has_programs` is
    None, whether hosts run programs."""
    rng = SeededEntropy(seed).stream("swarm")
    size = rng.choice(SIZES) if nodes is None else nodes
    kinds = [kind for kind in GENERATORS if rng.random() < 0.5] or [rng.choice(list(GENERATORS))]
    later = SeededEntropy(seed).stream("kinds that came later")
    later_kinds = list[str]()
    if later.random() < LATER_FRACTION:
        later_kinds = [kind for kind in LATER_GENERATORS if later.random() < 0.5]
    more = _faults(later, LATER_GENERATORS, later_kinds, size, for_s) if later_kinds else ()
    seats = SeededEntropy(seed).stream("seats")
    if seats.random() < LATER_FRACTION and size > 1:
        later_kinds.append("seats")
        more += _faults(seats, {"seats": _seats}, ["seats"], size, for_s)
    witness = SeededEntropy(seed).stream("witness").random() < WITNESS_FRACTION and size > 2
    if witness:
        later_kinds.append("a witness")
    links = SeededEntropy(seed).stream("one bad way")
    clock_ppm = 0.0
    if links.random() < LATER_FRACTION:
        clock_ppm = links.choice(CLOCKS_PPM)
        later_kinds.append("bad-link")
        more += _faults(links, {"bad-link": _bad_link}, ["bad-link"], size, for_s)
    others = SeededEntropy(seed).stream("watches and locks")
    programs_rng = SeededEntropy(seed).stream("hosts with programs")
    programs = 0
    probability = PROGRAMS_FRACTION if has_programs is None else float(has_programs)
    if programs_rng.random() < probability:
        programs = programs_rng.randint(1, 4)
        clock_ppm = clock_ppm or programs_rng.choice((0.0, 0.0, CLOCK_PPM_MAX))
        program_kinds = [kind for kind in PROGRAM_GENERATORS if programs_rng.random() < 0.5]
        later_kinds += ["programs", *program_kinds]
        if program_kinds:
            more += _faults(programs_rng, PROGRAM_GENERATORS, program_kinds, size, for_s)
    is_failover_fast = programs > 0 and SeededEntropy(seed).stream("failover").random() < 0.5
    if is_failover_fast:
        later_kinds.append("fast failover")
    has_keepers = SeededEntropy(seed).stream("keepers").random() < KEEPERS_FRACTION
    return SimulationPlan(
        seed=seed,
        name="swarm: " + ", ".join([*kinds, *later_kinds]),
        clock_ppm=clock_ppm,
        programs=programs,
        is_failover_fast=is_failover_fast,
        has_keepers=has_keepers,
        nodes=size,
        witness=witness,
        for_s=for_s,
        link=Link(
            delay_s=round(rng.uniform(0.0001, 0.002), 5),
            jitter_s=round(rng.uniform(0.0001, 0.005), 5),
            loss=rng.choice((0.0, 0.0, 0.01, 0.05)),
            duplicate=rng.choice((0.0, 0.0, 0.01)),
        ),
        workload=Workload(
            clients=rng.randint(1, 5),
            rate_per_s=round(rng.uniform(2.0, 20.0), 1),
            keys=rng.randint(1, 6),
            transact=others.choice((0.0, 1.0, 4.0)),
            watches=others.choice((0, 2)),
            locks=others.choice((0, 0, 4)),
            readers=2,
        ),
        faults=_by_time(*_faults(rng, GENERATORS, kinds, size, for_s), *more),
    )


def _by_time(*faults: Timed) -> tuple[Timed, ...]:
    return tuple(sorted(faults, key=lambda timed: timed.at_s))


def _faults(
    rng: random.Random,
    generators: dict[str, FaultGenerator],
    kinds: list[str],
    nodes: int,
    for_s: float,
) -> tuple[Timed, ...]:
    gap_s = rng.uniform(*GAP_S)
    at_s = rng.expovariate(1.0 / gap_s)
    faults: list[Timed] = []
    while at_s < for_s:
        fault = generators[rng.choice(kinds)](rng, nodes)
        faults.append(Timed(at_s=round(at_s, 3), fault=fault))
        at_s += rng.expovariate(1.0 / gap_s)
    return tuple(faults)
