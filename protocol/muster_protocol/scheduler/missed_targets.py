"""Compares the calls of agents with their targets, over all their hosts together."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping

from muster_protocol.health.problems import Problem
from muster_protocol.programs.records import Program
from muster_protocol.programs.targets import TargetScore, score
from muster_protocol.scheduler.overview import InstanceView, Overview
from muster_protocol.types import Severity


def scores_of(program: Program, instances: Iterable[InstanceView]) -> list[TargetScore]:
    """How the calls of these instances compare with each target of their program."""
    reports = {
        each.allocation.node: each.state.calls
        for each in instances
        if each.state is not None and each.state.calls is not None and each.state.calls.histogram
    }
    return [score(target, reports.values()) for target in program.targets]


def missed_targets(
    overview: Overview, before: Mapping[str, Problem], *, wall: float
) -> Iterator[Problem]:
    """The problems `target:NAME`. `before`: the problems so far, by key. A problem begins when a
    target is clearly missed, and lasts until all are met."""
    instances: dict[str, list[InstanceView]] = defaultdict(list)
    for instance in overview.instances:
        instances[instance.name].append(instance)
    for name, program in overview.programs.items():
        if not (program.targets and program.is_wanted):
            continue
        key = f"target:{name}"
        reported = [each.state is not None for each in instances[name] if each.epoch]
        if not (reported and all(reported)):  # it starts again, or the leader is new
            if key in before:
                yield before[key]
            continue
        missed = [each for each in scores_of(program, instances[name]) if not each.is_met]
        if any(each.is_clearly_missed or key in before for each in missed):
            details = "; ".join(f"{each.target!r} ({each.summary})" for each in missed)
            text = f"{name} misses its target{'s' if missed[1:] else ''} {details}"
            yield Problem(key, "", Severity.WARNING, text, f"muster performance {name}", wall)
