"""Which hosts get the replicas of a running program.

A host that gets replicas keeps them: a reboot must not start a transfer of many GB to another one.
So one that is away is replaced only after the time in which it could boot, and one that refuses is
replaced soon.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from muster_protocol.programs.reasons import Reason
from muster_protocol.scheduler.gpus import needs_more_gpus
from muster_protocol.scheduler.hosts import Hosts
from muster_protocol.scheduler.placement import Choice
from muster_protocol.scheduler.port_usage import lacks_port
from muster_protocol.types import NodeId

REFUSAL_TIMEOUT_S: Final = 15.0
"""A host that takes no replicas for so long is replaced. One that dies first seems to refuse them,
until its session is closed."""


def for_replicas(choices: Sequence[Choice]) -> list[Choice]:
    """These hosts as places for a replica, which needs no port."""
    return [replace(each, why_not="") if lacks_port(each.why_not) else each for each in choices]


class Receivers(msgspec.Struct):
    """The hosts that get the replicas of a program while it runs with this epoch. `to`: those that
    get them already."""

    epoch: int
    to: tuple[NodeId, ...]
    refusals: str = ""
    """The hosts that take no replicas, and why not."""
    chosen: float = -math.inf
    since: Mapping[NodeId, tuple[float, float]] = {}
    """For each of them: the timeout after which it is replaced, and when that began."""
    is_urgent: bool = False
    """Somebody waits for a snapshot, as a backup or a drain does, and cannot wait for a host to
    boot."""
    trial_version: int = 0
    """The version of the program that waits for `CUSTODIANS` replicas before its trial."""
    lack_gpus: bool = False
    """They could not run the program."""

    def admit(self, choices: Sequence[Choice], hosts: Hosts) -> Sequence[Choice]:
        """Let hosts with too few GPUs take replicas, but only while no other host can. If one of
        them had the newest replica, there would be no failover."""
        lacking = [each.node for each in choices if needs_more_gpus(each.why_not)]
        lacking = [node for node in lacking if not hosts.is_older(node)]  # those cannot export it
        if any(not each.why_not for each in choices):
            self.lack_gpus = False
            self.to = tuple(node for node in self.to if node not in lacking)
        elif lacking and all(node in lacking for node in self.to):
            self.lack_gpus = True
        admitted = lacking if self.lack_gpus else []
        return [replace(each, why_not="") if each.node in admitted else each for each in choices]

    def prefer_free_ports(self, choices: Sequence[Choice], wanted: int) -> list[Choice]:
        """Let hosts where a port of the program is taken have replicas only if too few others can.
        The program could not start there, but its data are safe. The best host comes first."""
        free = [each.node for each in choices if not (each.why_not or each.shares_port)]
        taken = [each.node for each in choices if each.shares_port]
        surplus = [node for node in self.to if node in taken][max(0, wanted - len(free)) :]
        self.to = tuple(node for node in self.to if node not in surplus)
        return sorted(choices, key=lambda each: each.shares_port)

    def choose(
        self, others: Mapping[NodeId, Reason], wanted: int, *, boot_s: float, now: float
    ) -> None:
        """`others`: the other hosts that are there, the best first, each with the reason why it
        takes no replicas."""
        before = self.since
        self.since = {}
        self.chosen = now
        for node in self.to:
            if node not in others:
                timeout_s = boot_s
            elif others[node]:
                timeout_s = REFUSAL_TIMEOUT_S
            else:
                timeout_s = math.inf
            previous_s, since = before.get(node, (timeout_s, now))
            self.since[node] = timeout_s, since if previous_s == timeout_s else now
        expired = [node for node, (for_s, since) in self.since.items() if now - since > for_s]
        if self.is_urgent and not any(node in others for node in self.to):
            expired = list(self.to)
        retained = [node for node in self.to if node not in expired]
        new = [node for node, reason in others.items() if not reason and node not in self.to]
        self.to = (*retained, *new, *expired)[:wanted]
