"""Fences an unresponsive host: runs `fencing.command` on the leader's host."""

from __future__ import annotations

from typing import TYPE_CHECKING

from muster.base.operator_commands import run_command

if TYPE_CHECKING:
    from muster.context import HostContext
    from muster_protocol.scheduler.fencing import UnresponsiveHost


async def fence_host(node: HostContext, host: UnresponsiveHost) -> str:
    """Run the command to its end. Returns the reason why that host may still run; "" if it is off.

    The command may run twice for one host: the leader may have changed meanwhile.
    """
    settings = node.config.fencing
    names = node.names()
    if not settings.command:
        return f"command in [fencing] is not set on {names.get(node.me, 'the leader')}"
    addresses = [member.address.host for member in node.members() if member.id == host.node]
    variables = {
        "MUSTER_NODE": names.get(host.node, ""),
        "MUSTER_ADDRESS": addresses[0] if addresses else "",
        "MUSTER_PROGRAMS": " ".join(host.programs),
    }
    with node.clock.move_on_after(settings.within_s):
        try:
            # The host may be on until the command's last process has ended.
            ended = await run_command(settings.command, variables=variables, awaits_background=True)
        except OSError as error:
            return f"{settings.command[0]} cannot be run: {error.strerror or error}"
        if not ended.code:
            return ""
        stderr = f": {ended.errors}" if ended.errors else ""
        return f"{settings.command[0]} ended with exit code {ended.code}{stderr}"
    return f"{settings.command[0]} took longer than {settings.within_s:.0f} s"
