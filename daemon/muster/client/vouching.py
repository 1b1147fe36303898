"""Ask the daemon to renew this process's job leases, which it can do without the GIL.

Nothing here waits, and no failure matters: the library's thread renews the leases, too. That is
all that is left with an earlier daemon, a remote one, or without /proc.
`muster_protocol.control.queues` describes the request.
"""

from __future__ import annotations

import contextlib
import os
import socket
from io import FileIO

import msgspec

from muster.base.linux import memfd_create
from muster.client import calls
from muster.client.errors import Unreachable
from muster.client.target import Target
from muster_protocol.base.wire.framing import PREFIX_BYTES, encode, frame
from muster_protocol.control.bases import NoParams
from muster_protocol.control.connection import to_bytes
from muster_protocol.control.queues import HeldJob
from muster_protocol.limits import CONTROL_FRAME_BYTES_MAX


class Vouching:
    """The list of jobs that the daemon reads, and the connection for as long as it should. The
    caller serialises all calls."""

    def __init__(self, target: Target) -> None:
        self._target = target
        self._jobs: FileIO | None = None
        self._socket: socket.socket | None = None
        self._stages: dict[str, int] = {}
        """The offset of each job's stage in the file, by its token."""

    def publish(self, jobs: list[HeldJob]) -> None:
        """Replace the list of jobs. Connect if necessary, as after a restart of the daemon."""
        if self._target.is_remote:
            return
        parts = [msgspec.Raw(encode(job)) for job in jobs]
        listed = encode(parts)
        end = PREFIX_BYTES + len(listed) - sum(map(len, parts))
        self._stages = {}
        for job, part in zip(jobs, parts, strict=True):
            end += len(part)
            self._stages[job.token] = end - 1
        if len(listed) > CONTROL_FRAME_BYTES_MAX:  # more than ten thousand jobs
            self.close()
            return
        try:
            if self._jobs is None:
                self._jobs = FileIO(memfd_create("muster-jobs"), "r+")
            os.pwrite(self._jobs.fileno(), frame(listed, bytes_max=CONTROL_FRAME_BYTES_MAX), 0)
            if jobs and not self._is_connected():
                self._connect(self._jobs)
        except (OSError, Unreachable):
            self.close()  # the next call tries again

    def mark(self, token: str, stage: int) -> None:
        """Change the stage of a listed job."""
        if self._jobs is not None and token in self._stages:
            try:
                os.pwrite(self._jobs.fileno(), encode(stage), self._stages[token])
            except OSError:
                self.close()  # the daemon must not act on the old stage

    def close(self) -> None:
        """Close this process's descriptors. In a forked child, that does not affect the parent."""
        for descriptor in (self._socket, self._jobs):
            if descriptor is not None:
                descriptor.close()
        self._socket = self._jobs = None

    def _is_connected(self) -> bool:
        """A daemon that has refused the request is not asked again until it has restarted."""
        if self._socket is None:
            return False
        with contextlib.suppress(ConnectionError):
            try:
                while self._socket.recv(calls.RECEIVE_BYTES):
                    pass
            except BlockingIOError:
                return True
        self._socket.close()
        return False

    def _connect(self, jobs: FileIO) -> None:
        vouch = to_bytes(calls.build_request("queues.vouch", NoParams()))
        request = self._target.hello("muster") + vouch
        self._socket = self._target.dial()
        if self._socket is None:
            return  # the daemon is busy: the next call tries again
        with FileIO("/proc/self/status") as status, FileIO("/proc/self/cgroup") as cgroup:
            socket.send_fds(
                self._socket, [request], [file.fileno() for file in (status, cgroup, jobs)]
            )
