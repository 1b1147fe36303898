"""Programs with the same address.

An address is on one host at a time, so it belongs to one program, and a second one that claims it
is refused. Release 0.3.0 took both, and after a failover the address could be on two hosts. Such
programs run on, and can be changed. But each starts only on the host that has the address already,
and a note says so.
"""

from __future__ import annotations

import collections
import itertools
from collections.abc import Mapping

from muster_protocol.errors import UsageError
from muster_protocol.programs.host_ports import floating_ips, parsed, published_ports
from muster_protocol.programs.records import Program


def address_conflicts(programs: Mapping[str, Program]) -> dict[str, list[str]]:
    """The programs whose address others have, too, each with the names of those others."""
    owners = collections.defaultdict(list)
    for name, program in programs.items():
        for address in floating_ips(program.task):
            owners[address].append(name)
    return {
        name: [other for other in names if other != name]
        for names in owners.values()
        for name in names
        if len(names) > 1
    }


def _foreign_ports(name: str, programs: Mapping[str, Program]) -> list[tuple[str, str, str]]:
    """Where this program and another one meet, because one publishes a port on the address of the
    other: that address, its owner, and the one that publishes."""
    tasks = {each: program.task for each, program in programs.items()}
    pairs = (pair for each in tasks if each != name for pair in ((name, each), (each, name)))
    return [
        (port.address, owner, other)
        for owner, other in pairs
        if tasks[owner].address and not tasks[owner].where
        for port in parsed(published_ports(tasks[other]))
        if port.address in floating_ips(tasks[owner])
        if port.address not in floating_ips(tasks[other])
    ]


def check_address(name: str, programs: Mapping[str, Program], before: Program | None) -> None:
    """Check that this program claims no address that another one has. `programs`: all of them.
    `before`: this one as it is, whose address it may keep. Errors: UsageError."""
    tolerated = _foreign_ports(name, {**programs, name: before}) if before is not None else []
    for address, owner, other in _foreign_ports(name, programs):
        if (address, owner, other) not in tolerated:
            raise UsageError(
                f"{address} belongs to {owner}, so {other} cannot publish a port on it"
            )
    task = programs[name].task
    if before is not None and before.task.addresses == task.addresses:
        return
    for address, other in itertools.product(floating_ips(task), programs):
        if other != name and address in floating_ips(programs[other].task):
            raise UsageError(f"{address} belongs to {other}: an address can be on one host only")
