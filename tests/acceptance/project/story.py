"""The steps of the test. Each public method is one, and returns its summary. Errors: Failed."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from acceptance.project import source
from acceptance.project.hosts import TIMEOUT_S, WORKER, provision, until_succeeds
from acceptance.project.judge import Judge
from acceptance.site.actions import ENABLE_INGRESS
from acceptance.site.hosts import Host
from muster_protocol.limits import BLOB_RESERVE_BYTES
from systemd.journey import SECRET, expect

APPLY: Final = "muster apply compose.yaml --build --yes"
VIDEO_BYTES: Final = 60 * 2**20
"""A new file of this size makes an upload long enough to be hit."""

INTERRUPTED: Final = f"""
sent() {{ cat /sys/class/net/host0/statistics/tx_bytes; }}
limit=$(($(sent) + {VIDEO_BYTES // 10}))
env --default-signal=INT {APPLY} &
while [ $(sent) -lt $limit ] && kill -0 $!; do sleep 0.02; done
kill -$SIGNAL $!; wait $!
"""
FLIP: Final = """python3 -c '
import sys
with open(sys.argv[1], "r+b") as file:
    byte = file.read(100_000)[-1]
    file.seek(-1, 1)
    file.write(bytes([byte ^ 1]))'"""


class Story:
    def __init__(self, hosts: Sequence[Host], laptop: Host, package: Path) -> None:
        self._hosts = hosts
        self._laptop = laptop
        self._package = package
        self._release = 1

    def _in_project(self, command: str, code: int | None = 0) -> str:
        line = f". /root/login; cd {source.DIRECTORY}; {command}"
        return self._laptop.run(line, code=code, timeout_s=TIMEOUT_S)

    def _holder(self) -> Host:
        name = self._hosts[0].run("muster where orders").split()[0]
        return next(host for host in self._hosts if host.name == name)

    def _until_served(self) -> None:
        self._hosts[0].until(self._judge.is_served, TIMEOUT_S / 2, "the site does not answer")

    def deploy(self) -> None:
        first = self._hosts[0]
        first.run(ENABLE_INGRESS)
        source.write_release(self._laptop, self._release)
        self._in_project(APPLY)
        until_succeeds(first, "muster ingress ca")
        self._judge = Judge(first.run("muster ingress ca"))
        self._until_served()

    def repeat(self) -> str:
        with self._judge.watching(self._release) as visit:
            # Without --yes, any change would end with exit code 2.
            output = self._in_project(APPLY.removesuffix(" --yes"))
        expect(": sent " not in output, output)
        return str(visit)

    def release(self, *, with_rollback: bool = False) -> str:
        self._release += 1
        source.write_release(self._laptop, self._release)
        releases = self._release - 1, self._release
        with self._judge.watching(*releases, may_restart=with_rollback) as visit:
            output = self._in_project(f"{'ON_FAILURE=rollback' * with_rollback} {APPLY}")
        expect(output.count("sent layer") == 1, output)
        return str(visit)

    def dump(self) -> None:
        self._in_project("muster start orders/dump")
        until_succeeds(self._holder(), "grep 'COPY public.orders' /srv/orders/dumps/orders.sql")

    def release_badly(self) -> str:
        source.write_release(self._laptop, self._release + 1, is_bad=True)
        with self._judge.watching(self._release, may_restart=True) as visit:
            output = self._in_project(f"ON_FAILURE=rollback {APPLY}", code=1)
        expect("rolled back" in output, output)
        return str(visit)

    # --- mishaps of an upload -------------------------------------------------------------------

    def _fail(self, command: str, pattern: str, code: int = 1) -> str:
        """Returns the line that says why. The old version serves meanwhile."""
        with self._judge.watching(self._release):
            output = self._in_project(command, code=code)
        lines = [line for line in output.splitlines() if re.search(pattern, line)]
        expect(len(lines) == 1 and "Traceback" not in output, output)
        return lines[0]

    def kill_client(self) -> str:
        source.write_release(self._laptop, self._release + 1)
        self._in_project(f"head -c {VIDEO_BYTES} /dev/urandom >shop/video")
        self._fail(f"SIGNAL=KILL; {INTERRUPTED}", "Killed", code=137)
        return self._fail(f"SIGNAL=INT; {INTERRUPTED}", "interrupted", code=130)

    def fill_disks(self) -> str:
        for host in self._hosts:
            host.fill_disk(leave_bytes=BLOB_RESERVE_BYTES + VIDEO_BYTES // 2)
        try:
            return self._fail(APPLY, "does not fit")
        finally:
            for host in self._hosts:
                host.free_disk()

    def flip_on_laptop(self) -> str:
        flip = f"{FLIP} /var/lib/containers/storage/overlay/*/diff/app/shop/video"
        self._laptop.run(flip)
        try:
            return self._fail(APPLY, "cannot read the local image")
        finally:
            self._laptop.run(flip)

    # --- without the laptop ---------------------------------------------------------------------

    def prune(self) -> None:
        """After `--all`, a spare host loads the images again, although its own copy is damaged."""
        self._laptop.power_off()
        holder = self._holder()
        running = holder.run("podman ps --format {{.ImageID}}").split()
        has_all = " && ".join(f"podman image exists {image}" for image in running)
        spares = [host for host in self._hosts if host is not holder]
        for host in spares:
            until_succeeds(host, has_all)
            expect(not host.run("podman image prune --force").strip(), "an image was pruned")
        layer = holder.run(f"podman inspect -f '{{{{index .RootFS.Layers 0}}}}' {running[0]}")
        find = f"find /var/lib/muster -name '*{layer.strip().removeprefix('sha256:')}*'"
        spare = next(host for host in spares if host.run(find))
        spare.run(f"{FLIP} $({find}) && podman image prune --all --force")
        until_succeeds(spare, has_all)

    def fail_over(self) -> str:
        holder = self._holder()
        holder.run("muster data sync orders")  # a volume is replicated asynchronously
        holder.cut_power()
        self._until_served()
        with self._judge.watching(self._release):
            pass
        return f"from {holder.name}"

    def restore(self) -> str:
        survivor = next(host for host in self._hosts if host.is_up)
        until_succeeds(survivor, "muster data sync orders")
        survivor.run(f"muster backup /vault && cp -p {SECRET} /vault/secret", timeout_s=TIMEOUT_S)
        for host in self._hosts:
            if not host.is_up:
                host.start()
            host.lose_disk()
        provision(self._hosts, self._package)
        first, *others = self._hosts
        options = f"{WORKER} --secret-file /vault/secret"
        steps = [
            (first, f"muster restore /vault {options}"),
            *((host, f"muster join {first.address} {options}") for host in others),
            (first, "muster restore /vault --yes"),
        ]
        for host, command in steps:
            host.run(command, timeout_s=TIMEOUT_S)
        self._until_served()
        with self._judge.watching(self._release):
            pass
        return f"{len(self._hosts)} installations and {len(steps)} commands"
