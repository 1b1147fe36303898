"""The holder of a start-first member: a container without an image, which only keeps a network
namespace. It has the member's address, its names and its ports for as long as the group runs.

    ingress, nginx ──▶ holder ──DNAT──▶ lane a: the current version
                               ╰╌╌╌╌╌╌▶ lane b: the candidate (`lanes`)

A switch is one transaction of nftables in that namespace. The kernel applies the rule only to a
connection's first packet, so open connections stay with the old version. The holder also
masquerades, because the replies would otherwise cross the bridge without passing it.

A holder runs none of the user's code, so it need neither freeze for a snapshot nor end with the
lease. Without it the member is unreachable, so its end fails the group.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec.structs import replace

from muster.worker.containers.attachments import Attachments
from muster.worker.containers.containers import RUN
from muster.worker.containers.lanes import Lane
from muster.worker.containers.networks import HELPERS
from muster.worker.containers.options import container_name
from muster.worker.containers.podman import last_line
from muster.worker.containers.routed_ports import routed_ports
from muster.worker.groups.member import CONNECT_TIMEOUT_S, POLL_INTERVAL_S, Shared
from muster.worker.host.host_command import ProcessSpec
from muster.worker.instances import PAYLOAD, STOPPED_EARLY, CannotStart, OrderedInstance
from muster.worker.leftovers import LABEL, PODMAN_TIMEOUT_S
from muster.worker.output.logs import InstanceLog
from muster.worker.runner import Runner
from muster_protocol.programs.exchange import HealthChecked
from muster_protocol.programs.reasons import Plain
from muster_protocol.programs.records import Container, Task

PACKAGES: Final = {"catatonit": "catatonit", "nft": "nftables", "nsenter": "util-linux"}
"""The programs that a holder needs, each with its Debian package."""

OPTIONS: Final = (
    "--sysctl=net.ipv4.ip_forward=1",
    "--cap-drop=all",
    "--security-opt=label=disable",  # SELinux would not let it run a program of the host
)

RULES: Final = """\
table ip muster {{}}
delete table ip muster
table ip muster {{
    chain prerouting {{
        type nat hook prerouting priority -100; fib daddr type local dnat to {address};
    }}
    chain postrouting {{
        type nat hook postrouting priority 100; ct status dnat masquerade;
    }}
    chain input {{
        type filter hook input priority 0; ct state invalid drop;
    }}
}}
"""
"""NAT skips an invalid segment, which the holder itself would then answer with a reset."""


class Holder(msgspec.Struct, eq=False):
    """A running holder. `enter`: the command that runs nft in its namespace."""

    lanes: tuple[Lane, ...]
    runner: Runner
    enter: ProcessSpec

    async def forward_to(self, lane: Lane) -> None:
        argv = (*self.enter.argv, RULES.format(address=lane.address))
        command = replace(self.enter, argv=argv)
        code, output = await self.runner.processes.run_short(command, timeout_s=PODMAN_TIMEOUT_S)
        if code:
            reason = output.partition("\n")[0] or f"exit code {code}"
            raise CannotStart(f"cannot switch its traffic: {reason}")


class Holders:
    """Runs the holders of this host."""

    def __init__(self, runner: Runner, attachments: Attachments, *, root: Path) -> None:
        """`root`: a directory in memory, which is the root file system of all holders."""
        self._runner = runner
        self._podman = runner.podman
        self._attachments = attachments
        self._root = root

    def why_not(self) -> str:
        """Why this host cannot run a holder; "" if it can."""
        missing = [package for program, package in PACKAGES.items() if not self._path_of(program)]
        return f"`start-first` needs: apt install {' '.join(missing)}" if missing else ""

    def _path_of(self, program: str) -> str:
        search = os.pathsep.join((self._podman.environment.get("PATH", os.defpath), *HELPERS))
        return shutil.which(program, path=search) or ""

    @contextlib.asynccontextmanager
    async def of(
        self, group: OrderedInstance, shared: Shared, log: InstanceLog
    ) -> AsyncIterator[Shared]:
        """Add the holders of a group, which end after this block. Errors: CannotStart."""
        if not shared.lanes:
            yield shared
            return
        if reason := self.why_not():
            raise CannotStart(reason)
        members = {each.name: each for each in group.run.task.members if each.name in shared.lanes}
        instances = {name: _instance_for(group, member) for name, member in members.items()}
        failure = None
        async with trio.open_nursery() as nursery:
            for name, instance in instances.items():
                nursery.start_soon(self._run, group, instance, shared.networks[name], log)
            try:
                holders = {
                    name: await self._ready(group, instance, shared.lanes[name])
                    for name, instance in instances.items()
                }
                yield replace(shared, holders=holders)
            except CannotStart as error:  # the nursery would wrap it
                failure = error
            finally:
                for instance in instances.values():
                    instance.kill()
        if failure is not None:
            raise failure

    async def _run(
        self,
        group: OrderedInstance,
        holder: OrderedInstance,
        options: tuple[str, ...],
        log: InstanceLog,
    ) -> None:
        name = _name_of(holder)
        member = holder.run.task.name
        try:
            await self._podman.removed(name)
            command = self._command(holder, options)
            try:
                async with self._attachments.of(holder, name, in_group=True):
                    own_log = log.of_member(lambda: f"holder of {member}")
                    reason = (await self._runner.run_command(holder, command, own_log)).ending
            finally:
                self._podman.remove_soon(name)
        except CannotStart as error:
            reason = str(error)
        if not holder.stopping.is_set():
            holder.stopping.set()
            failure = Plain(f"the holder of {member}'s address: {reason}")
            log.note(failure)
            group.report(HealthChecked(group.run.epoch, failure, may_go_on=False))

    def _command(self, holder: OrderedInstance, options: tuple[str, ...]) -> ProcessSpec:
        """Errors: CannotStart."""
        container = holder.run.task.container
        assert container is not None
        try:
            self._root.mkdir(exist_ok=True)
        except OSError as error:
            raise CannotStart(f"cannot make {self._root}: {error.strerror}") from error
        command = self._podman.command(
            *RUN,
            f"--name={_name_of(holder)}",
            f"--label={LABEL}={holder.run.name}",
            *OPTIONS,
            *options,
            *routed_ports(container, self._runner.commands.host_address),
            *(f"--publish={port}" for port in container.publish),
            f"--volume={self._path_of('catatonit')}:/catatonit:ro",
            *("--rootfs", str(self._root), "/catatonit", "-P"),
        )
        return replace(command, name=holder.run.name, payload=PAYLOAD)

    async def _ready(
        self, group: OrderedInstance, instance: OrderedInstance, lanes: tuple[Lane, ...]
    ) -> Holder:
        """Wait for a holder's namespace, and let it forward. Errors: CannotStart."""
        clock = self._runner.clock
        with clock.move_on_after(CONNECT_TIMEOUT_S):
            while instance.running is None or instance.lacks_container:
                if group.stopping.is_set() or instance.stopping.is_set():
                    raise CannotStart(STOPPED_EARLY)
                await clock.sleep(POLL_INTERVAL_S)
        # The id of its process might still lead to the namespace of the host.
        inspect = ("container", "inspect", "--format={{.NetworkSettings.SandboxKey}}")
        output = await self._podman.demand(*inspect, _name_of(instance), what="find its holder")
        if not (namespace := last_line(0, output)).startswith("/"):
            raise CannotStart(f"the holder of {instance.run.task.name} has no network")
        argv = (self._path_of("nsenter"), f"--net={namespace}", self._path_of("nft"))
        holder = Holder(lanes, self._runner, replace(self._podman.command("nft"), argv=argv))
        await holder.forward_to(lanes[0])
        return holder


def _instance_for(group: OrderedInstance, member: Task) -> OrderedInstance:
    """A holder as the runner and the firewall see it: a container with the member's ports."""
    assert member.container is not None
    ports = Container(image="", publish=member.container.publish, routed=member.container.routed)
    run = replace(group.run, task=Task(name=member.name, container=ports), secrets={})
    return OrderedInstance(run, report=lambda _: None)


def _name_of(holder: OrderedInstance) -> str:
    return container_name(holder.run.name, holder.run.slot, holder.run.task.name)
