"""The names by which clients find programs in DNS.

    web.muster.internal             where `web` runs: its moving address, else those of its hosts
    _http._tcp.web.muster.internal  SRV, for a program with `--port http=8000`
    n1.host.muster.internal         the host n1, to which SRV records point

**From a program's name to a host name.** Letters become lower case, and each run of other
characters than letters and digits becomes one hyphen. None is left at the end. If two programs get
the same host name, the earlier one keeps it (`Program.name_rank`): clients must not reach another
program after somebody has added one. If their order is unknown, it belongs to the one that is
called exactly so, otherwise to neither.

**Without a leader.** Each node asks the leader. Its last answer counts while the node's worker
holds its lease (`list_holders`), and otherwise for `EXPIRY_TIMEOUT_S`, so that it outlasts an
election. Afterwards a node answers only for programs that go on alone (`Task.may_overlap`). The
others may run on the other side of a partition, so the reply is SERVFAIL, and not "there is none".

**Without a daemon,** a host counts as failed in gossip, but its programs may run on. So such a host
is in an answer if the program has no other.
"""

from __future__ import annotations

import collections
import re
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from muster_protocol.base.wire.membership import PRESENT, MemberState
from muster_protocol.programs.conditions import is_partial, serves
from muster_protocol.programs.records import Program
from muster_protocol.programs.side_members import lacks_server
from muster_protocol.programs.slots import has_no_server
from muster_protocol.scheduler.overview import InstanceView, NamedProgram
from muster_protocol.types import Address, NodeId

if TYPE_CHECKING:
    from muster_protocol.membership.member import MemberView

ZONE: Final = "muster.internal"
TTL_S: Final = 1
HOST: Final = "host"
"""The label above those of hosts. A program may have it, too: no host's label begins with _."""


class Answer(msgspec.Struct, frozen=True):
    """All records of a name, each with its kind and value. `extra`: the hosts that they name, below
    `ZONE`, with their addresses."""

    records: tuple[tuple[str, str], ...] = ()
    extra: tuple[tuple[str, str], ...] = ()


def named_programs(
    programs: Mapping[str, Program],
    instances: Sequence[InstanceView],
    unheard: Container[str] = (),
    in_rollout: Collection[str] = (),
) -> dict[str, NamedProgram]:
    """The leader's view, for clients. Jobs serve none. `unheard`: sessions that have not reported
    to a new leader yet. Their instances count as working, as they most likely did for the last
    one. That does not hold for the newest instance of a program `in_rollout`, if it has others."""
    doubtful = _newest_epochs(instances, in_rollout)
    programs = {name: program for name, program in programs.items() if not program.task.once}
    nodes: dict[str, dict[NodeId, None]] = collections.defaultdict(dict)
    judged = [(each, each.condition(programs.get(each.name))) for each in instances]
    served = {instance.name for instance, condition in judged if serves(condition)}
    for instance, condition in judged:
        program = programs.get(instance.name)
        is_spare = is_partial(condition) and instance.name in served
        if is_spare and program and instance.state and lacks_server(program, instance.state):
            continue  # clients may want the very member that is down
        if program and has_no_server(program, instance.slot):
            continue
        is_unreported = instance.state is None and instance.allocation.session in unheard
        is_presumed = is_unreported and instance.epoch not in doubtful
        if instance.epoch and (is_presumed or condition.is_up):
            nodes[instance.name][NodeId(instance.allocation.node)] = None
    namesakes: dict[str, dict[str, Program]] = collections.defaultdict(dict)
    for name, program in programs.items():
        namesakes[label(name)][name] = program
    owners = {owner_of(each): host_name for host_name, each in namesakes.items()}
    return {
        name: NamedProgram(
            host_name=owners.get(name, ""),
            address=program.task.address.partition("/")[0],
            ports=program.ports,
            nodes=tuple(nodes[name]),
            may_overlap=program.task.may_overlap,
        )
        for name, program in sorted(programs.items())
    }


def owner_of(namesakes: Mapping[str, Program]) -> str:
    """Which of these programs gets the label that they share; "" if none does."""
    lowest = min(program.name_rank for program in namesakes.values())
    first = [name for name, program in namesakes.items() if program.name_rank == lowest]
    return next((name for name in first if len(first) == 1 or name == label(name)), "")


def _newest_epochs(instances: Sequence[InstanceView], names: Collection[str]) -> list[int]:
    """The epoch of the newest instance of each of these programs that has several."""
    held = [
        [each.epoch for each in instances if each.name == name and each.epoch] for name in names
    ]
    return [max(epochs) for epochs in held if len(epochs) > 1]


def label(name: str) -> str:
    """The host name of a program, or of a host."""
    return re.sub("[^a-z0-9]+", "-", name.lower()).rstrip("-")


def answer(
    labels: Sequence[str],
    programs: Mapping[str, NamedProgram],
    members: Iterable[MemberView],
    *,
    is_cut_off: bool = False,
) -> Answer | None:
    """Find the records of a name; None if it does not exist. `labels`: its labels below `ZONE`, in
    lower case. `is_cut_off`: the leader's answer has expired, so only gossip counts."""
    if not labels:
        return Answer()
    *service, name = labels
    serving = {node for program in programs.values() for node in program.nodes}
    leased = () if is_cut_off else serving
    hosts = [member for member in members if member.id in leased or _is_up(member, serving)]
    addresses = [host.address.host for host in hosts if [label(host.name), HOST] == labels]
    if addresses:
        return Answer(_addresses(addresses))
    program = next((each for each in programs.values() if each.host_name == name), None)
    if program is None:
        return Answer() if labels == [HOST] else None
    listed = [host for host in hosts if host.id in program.nodes]
    return _of_program(service, program, [x for x in listed if _is_up(x, serving)] or listed)


def _of_program(
    service: Sequence[str], program: NamedProgram, hosts: Sequence[MemberView]
) -> Answer | None:
    """The records of a program on these hosts. `service`: the labels before its name."""
    targets = tuple((f"{label(host.name)}.{HOST}", host.address.host) for host in hosts)
    if program.address:
        targets = ((program.host_name, program.address),)
    if not service:
        return Answer(_addresses(address for _, address in targets))
    if service == ["_tcp"]:
        return Answer()
    for port_name, port in program.ports.items():
        if service == [f"_{port_name}", "_tcp"]:
            records = tuple(("SRV", f"0 1 {port} {target}.{ZONE}.") for target, _ in targets)
            return Answer(records, targets)
    return None


def targets_of(
    programs: Mapping[str, NamedProgram], members: Iterable[MemberView]
) -> list[dict[str, list[str] | dict[str, str]]]:
    """The ports of all instances that work, in the form of Prometheus' `http_sd_config`."""
    return [
        {
            "targets": [str(Address(program.address or host.address.host, port))],
            "labels": {
                "__meta_muster_program": name,
                "__meta_muster_port": service,
                "__meta_muster_node": host.name,
            },
        }
        for name, program in programs.items()
        for host in members
        if host.id in program.nodes and _is_up(host, program.nodes)
        for service, port in program.ports.items()
    ]


def _is_up(host: MemberView, serving: Container[NodeId]) -> bool:
    """While a daemon restarts, its host's programs run on under their extended lease."""
    return host.state in PRESENT or (host.state is MemberState.STOPPED and host.id in serving)


def _addresses(addresses: Iterable[str]) -> tuple[tuple[str, str], ...]:
    return tuple((kind_of(address), address) for address in addresses)


def kind_of(address: str) -> str:
    """The kind of record that has such an address."""
    return "AAAA" if ":" in address else "A"
