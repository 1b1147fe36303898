"""`make demo`: a service and an agent survive the death of their host.

The demo runs the commands that a user would type, and prints each with its output. It checks the
results from outside: the service must answer over HTTP, and the agent must go on counting.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import shlex
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from typing import Final

from muster.client.settings import environment_for
from muster.node.commands.local_cluster import (
    POLL_INTERVAL_S,
    LocalCluster,
    die_with_parent,
    wait_for,
)
from muster_protocol.errors import LocalError

PORT: Final = 8000
PAGE: Final = "hello"
STEP_TIMEOUT_S: Final = 60.0
"""The timeout of a step. The longest one, the failover, takes about 11 s."""


class Demo:
    """One run of the demo, on a cluster of three that is up."""

    def __init__(self, cluster: LocalCluster, serve: Callable[[float], None]) -> None:
        """`serve` answers `muster dev kill` and `revive`, and waits up to so many seconds."""
        self._cluster = cluster
        self._serve = serve
        self._port = _free_port()

    def run(self) -> None:
        """Errors: LocalError if a step fails."""
        site = self._cluster.directory / "www"
        site.mkdir()
        (site / "index.html").write_text(PAGE, encoding="utf-8")

        print("\n# Run a web server and a Python agent that counts. Both start on n1.")
        python = "python3" if shutil.which("python3") else shlex.quote(sys.executable)
        server = f"{python} -m http.server {self._port} -b 127.0.0.1"
        web = f"run --name web --prefer n1 -w {shlex.quote(str(site))} -- {server}"
        self._muster(web, expected="web runs on n1")
        self._muster("new counter")
        self._muster("run counter.py --prefer n1", expected="counter runs on n1")
        self._muster("call counter add amount=3", expected="3")
        self._get()

        print("\n# n1 dies. The other hosts wait until its lease has expired, and take over.")
        self._muster("dev kill n1")
        killed_at = time.monotonic()
        self._muster("call counter add", expected="4")
        agent_s = time.monotonic() - killed_at
        self._get()
        service_s = time.monotonic() - killed_at
        self._muster("ps")

        print("\n# n1 comes back.")
        self._muster("dev revive n1")
        print(f"\nThe agent answered again after {agent_s:.1f} s, and had lost nothing.")
        print(f"The service answered again after {service_s:.1f} s.")
        print("To type this yourself, see docs/start/quickstart.md.")

    def _muster(self, arguments: str, *, expected: str | None = None) -> None:
        """Show a command, run it, and show its output. Errors: LocalError."""
        print(f"$ muster {arguments}")
        output = self._output(arguments)
        print(output)
        if expected is not None and expected not in output.splitlines():
            raise LocalError(f"`muster {arguments}` should have printed {expected}")

    def _output(self, arguments: str) -> str:
        """The output of a command that asks n2. Errors: LocalError if it fails."""
        command = [sys.executable, "-m", "muster.control.cli.main", *shlex.split(arguments)]
        deadline = time.monotonic() + STEP_TIMEOUT_S
        with tempfile.TemporaryFile("w+", encoding="utf-8") as written:
            process = subprocess.Popen(  # noqa: S603 (our own interpreter and module)
                command,
                cwd=self._cluster.directory,
                env=environment_for(str(self._cluster.nodes[1].socket), os.environ),
                stdin=subprocess.DEVNULL,
                stdout=written,
                stderr=written,
                preexec_fn=die_with_parent,
            )
            while process.poll() is None:
                self._serve(POLL_INTERVAL_S)
                if time.monotonic() > deadline:
                    process.kill()
            written.seek(0)
            output = written.read().rstrip()
        if process.returncode:
            raise LocalError(f"`muster {arguments}` failed: {output or 'it did not end in time'}")
        return output

    def _get(self) -> None:
        """Wait until the service answers with its page. Errors: OutOfTime."""
        wait_for(lambda: _page(self._port) == PAGE, STEP_TIMEOUT_S, "the service does not answer")
        print(f"GET http://127.0.0.1:{self._port}/ -> {PAGE}")


def _page(port: int) -> str | None:
    """The page at this port; None while nothing answers there."""
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=5.0)) as server:
        try:
            server.request("GET", "/")
            return server.getresponse().read().decode(errors="replace")
        except (OSError, http.client.HTTPException):
            return None


def _free_port() -> int:
    """`PORT`, or any other one if that is in use."""
    try:
        listener = socket.create_server(("127.0.0.1", PORT))
    except OSError:
        listener = socket.create_server(("127.0.0.1", 0))
    with listener:
        return int(listener.getsockname()[1])
