"""Classifies members that do not answer, by what the daemon already knows about them. Pure.

`muster status`, `members`, `partition` and `doctor` take the cause and the fix from here, so they
agree.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from muster_protocol.base.wire.membership import PRESENT, MemberState
from muster_protocol.health.event_rules import REASONS
from muster_protocol.membership.lifeguard import REFUSED

if TYPE_CHECKING:
    from muster_protocol.membership.member import MemberView
    from muster_protocol.types import NodeId

AWAY: Final = (MemberState.SUSPECT, MemberState.FAILED, MemberState.STOPPED)


class Absence(msgspec.Struct, frozen=True):
    """A member that does not answer: in which state it is, why, and what to do."""

    what: str
    why: str
    fix: str


def classify_absence(member: MemberView) -> Absence | None:
    """None for members that are there, and for those that left."""
    if member.state not in AWAY:
        return None
    start = start_on({member.name: str(member.address)})
    if member.state is MemberState.STOPPED:
        return Absence(f"{member.name} was stopped", "it was stopped", start)
    no_daemon = is_off(member)
    reason = REASONS[REFUSED] if no_daemon else f"nothing answers at {member.address}"
    if no_daemon and _is_test_host(str(member.address)):  # its machine is this one
        reason = "musterd does not run there"
    if member.state is MemberState.SUSPECT:
        fix = "wait ten seconds: it is back by then, or has failed"
        return Absence(f"{member.name} may have failed: {reason}", reason, fix)
    fix = start if no_daemon else check_host(str(member.address))
    return Absence(f"{member.name} has failed: {reason}", reason, fix)


def fix_missing(voters: Mapping[str, MemberView | None]) -> str:
    """How to get missing voters back. `voters`: by name; None for those that gossip does not
    know."""
    off = {
        name: str(member.address)
        for name, member in voters.items()
        if member is not None and is_off(member)
    }
    if off:
        return start_on(off)
    if any(member is not None and member.state is MemberState.ALIVE for member in voters.values()):
        return "muster doctor"
    names = ", ".join(sorted(voters)) or "the other nodes"
    hint = "muster status there says what they see"
    if not any(voters.values()):  # this node has not seen them since its start
        hint = "if their addresses have changed: muster join ADDRESS"
    return f"check {names} and the network; {hint}"


def wiped_voters(missing: Mapping[NodeId, str], members: Sequence[MemberView]) -> dict[NodeId, str]:
    """Those of the missing voters whose host answers under a new id, because it has lost its state.
    `missing`: their names, by id. The address alone shows nothing: DHCP may give it to another."""
    known = {member.id: member for member in members}
    present = [each for each in members if each.state in PRESENT and each.id not in missing]

    def is_wiped(voter: NodeId, name: str) -> bool:
        old = known.get(voter)
        namesakes = [each.address for each in present if each.name == name]
        if old is not None and old.state in PRESENT:
            return old.address in namesakes
        return bool(namesakes)

    return {voter: name for voter, name in missing.items() if is_wiped(voter, name)}


def fix_wiped(names: Iterable[str]) -> str:
    """The fix if no quorum can return without these voters."""
    return (
        f"put the state directory of {', '.join(sorted(names))} back; if it is lost, make a new "
        "cluster from the voter with the newest data: muster raft recover --help"
    )


def is_off(member: MemberView) -> bool:
    """Whether the host seems to run without its daemon: the daemon was stopped, or the host refuses
    connections."""
    if member.state is MemberState.STOPPED:
        return True
    is_suspected = member.state in AWAY and member.suspected_by
    return bool(is_suspected) and all(
        suspicion.reason == REFUSED for suspicion in member.suspected_by
    )


def start_on(hosts: Mapping[str, str]) -> str:
    """The fix if no daemon runs on these hosts. `hosts`: their addresses, by name."""
    if all(map(_is_test_host, hosts.values())):
        return f"muster dev revive {' '.join(sorted(hosts))}"
    return f"on {', '.join(sorted(hosts))}: systemctl start musterd"


def _is_test_host(address: str) -> bool:
    """Only a test cluster has members on loopback."""
    return address.startswith("127.")


def check_host(address: str) -> str:
    """The fix if nothing answers at `address`."""
    host, _, port = address.rpartition(":")
    return (
        "check that the host is up and musterd works there, that its address is right, and that "
        f"its firewall lets TCP {port} in: nc -vz {host.strip('[]')} {port}"
    )
