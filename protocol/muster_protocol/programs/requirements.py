"""Which features a program uses. A release that lacks one would drop a part of the program."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from typing import Final

from msgspec.structs import replace

from muster_protocol.base import features
from muster_protocol.programs.fronts import is_part
from muster_protocol.programs.host_ports import binds_its_address
from muster_protocol.programs.images import is_pinned, pushed_containers
from muster_protocol.programs.ingress import has_access_log, is_issuer
from muster_protocol.programs.options import ROWS
from muster_protocol.programs.postgres.declaration import is_database
from muster_protocol.programs.postgres.proxies import is_proxy
from muster_protocol.programs.records import INGRESS_COMMAND, Program, Task
from muster_protocol.programs.routes import is_wildcard, prefixes_of
from muster_protocol.programs.slots import is_replicated

ACCEPTED_EARLY: Final = (features.GROUPS, features.SCHEDULING)
"""These are accepted once all members know them, even while the cluster version is held back."""

_Use = tuple[features.Feature, str, Callable[[Program], object]]
"""A feature, what a refusal calls one use of it, and the test for that use."""


def required_features(program: Program) -> dict[features.Feature, str]:
    """The features that a program needs of the cluster, oldest first, each with one use of it.
    The program may still be invalid."""
    if program.on_failure == "pause":  # this is stored as the default
        program = replace(program, on_failure="")
    required: dict[features.Feature, str] = {}
    for feature, use, applies in sorted(_uses(), key=lambda each: each[0].cluster_version):
        if feature.cluster_version and applies(program):
            required.setdefault(feature, use)
    return required


def is_too_new(program: Program, worker_version: int) -> bool:
    """Whether a worker lacks a feature that this program uses."""
    return any(applies(program) for _, _, applies in _unknown_to(worker_version))


@functools.lru_cache
def _unknown_to(worker_version: int) -> tuple[_Use, ...]:
    return tuple(each for each in _uses() if not each[0].in_worker(worker_version))


def _uses() -> Iterator[_Use]:
    yield features.GROUP_REPLICAS, "a group with `replicas`", is_replicated
    yield features.BLOBS, "code of more than 256 KiB", lambda p: _has_large_code(p.task)
    yield features.DUAL_STACK, "a second address", lambda p: p.task.second_address
    for option in ROWS:
        if option.needs is not None:
            name = f"--{option.key}" if option.help else f"`{option.key or option.field}`"
            yield option.needs, name, option.is_set_in
    yield features.GROUPS, "this program", lambda p: p.has_many_agents
    yield features.SCHEDULING, "this program", lambda p: p.is_paused
    yield features.STACKS, "a group with `data` or `once`", lambda p: _has_data_or_job(p.task)
    yield features.MEMBERS, "a member's `secret`", lambda p: p.task.has_member_secrets
    yield features.MEMBERS, "a member outside its group's `network`", _mixes_networks
    yield features.ROUTES, "the ingress", lambda p: p.task.command == INGRESS_COMMAND
    yield features.ROUTE_RULES, "a route with a path", lambda p: any(x.path for x in p.routes)
    yield features.WILDCARDS, "a wildcard name", lambda p: any(map(is_wildcard, prefixes_of(p)))
    yield features.FRONTS, "the ingress on every host", _belongs_to_fronts
    yield features.ACCESS_LOG, "--access-log", lambda p: has_access_log(p.task)
    yield features.POSTGRES, "a database", is_database
    yield features.DATABASE_PROXIES, "--proxy", is_proxy
    yield features.PINNED_IMAGES, "its image", lambda p: is_pinned(p.task)
    yield features.WITHHELD_ADDRESS, "--address", lambda p: _is_gated(p) and p.task.address
    yield features.CLOSED_ADDRESS, "--port", lambda p: _is_gated(p) and binds_its_address(p.task)


def _belongs_to_fronts(program: Program) -> bool:
    task = program.task
    return is_part(task) and bool(program.everywhere or task.where or is_issuer(task))


def _has_large_code(task: Task) -> bool:
    has_artifacts = any(each.artifacts for each in (task, *task.members))
    return bool(task.blobs) and not (has_artifacts or pushed_containers(task))


def _has_data_or_job(group: Task) -> bool:
    return any(group.data or member.once for member in group.members)


def _mixes_networks(program: Program) -> bool:
    containers = (each.container for each in program.task.members)
    return program.task.has_network and any(each and each.network for each in containers)


def _is_gated(program: Program) -> bool:
    return program.on_failure == "rollback" and bool(program.task.data)
