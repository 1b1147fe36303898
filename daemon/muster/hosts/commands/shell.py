"""Runs shell scripts as root on one host, through the system's `ssh` and the host's `sudo`.

OpenSSH alone handles keys, host keys and jump hosts. The command line is always the same, so no
value appears in a list of processes, and the user's login shell does not matter. The script follows
on standard input, but only after a marker: sudo might otherwise read it as a password.

The first connection carries all later ones, and holds the host's lock against a second operator. It
ends with this process, or when its heartbeats stop.
"""

from __future__ import annotations

import base64
import contextlib
import os
import selectors
import shlex
import subprocess
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from muster.client._remote.addresses import Address
from muster.scheduler.commands.waiting import NotDone

CONNECT_TIMEOUT_S: Final = 30
CONNECT_ATTEMPTS: Final = 3
"""A busy jump host lets connections time out. Other failures are not repeated."""

HEARTBEAT_INTERVAL_S: Final = 10.0
LOCK_TIMEOUT_S: Final = 120
"""The lock of a laptop that has gone to sleep ends after this time."""

SSH_FAILED: Final = 255

OPTIONS: Final = (
    *("-Tax", "-oClearAllForwardings=yes", "-oRemoteCommand=none", "-oControlPersist=no"),
    *("-oServerAliveInterval=5", "-oServerAliveCountMax=6"),
    f"-oConnectTimeout={CONNECT_TIMEOUT_S}",
    "-oLogLevel=INFO",  # QUIET hides all reasons, and DEBUG prints the command with sudo's prompt
)

PROMPT: Final = "muster-password:"
MARKER: Final = "muster-ready"
ENVIRONMENT: Final = (
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C.UTF-8 "
    '"login=$(id -un)" "connection=$SSH_CONNECTION"'
)
COMMAND: Final = (
    f'sh -c \'set -- env -i {ENVIRONMENT} sh -euc "$0"; '
    f'test "$(id -u)" = 0 || set -- sudo -S -p {PROMPT} "$@"; exec "$@"\' '
    f'\'cd /; umask 022; echo {MARKER}; read -r line; eval "$(echo "$line" | base64 -d)"\''
)
NO_ROOT: Final = (
    "log in as root, or allow this user sudo without a terminal: Defaults:USER !requiretty"
)

LOG: Final = "/run/muster-hosts/log"
STEP_ENVIRONMENT: Final = "/run/muster-hosts/environment"
"""/etc/environment, for its proxies. PAM allows an `export` in a line, and systemd does not."""

HOLD: Final = """
if [ "$holder" ]; then
    mkdir -p -m 700 /run/muster-hosts
    exec 9>>/run/muster-hosts/lock
    flock -w 3 9 || { echo "busy $(cat /run/muster-hosts/lock)"; exit; }
    echo "$holder" >/run/muster-hosts/lock
fi
echo "free $(systemctl show --property=LoadState --value muster-hosts.service 2>/dev/null)"
while timeout "$timeout_s" sh -c 'read -r line' 9>&-; do :; done
"""

AWAIT_STEP: Final = f"""
leave_if_stopping() {{
    [ "$(systemctl is-system-running 2>&1)" != stopping ] || exit {SSH_FAILED}
}}
while [ "$(systemctl show -p LoadState --value muster-hosts.service 2>&1)" = loaded ]; do
    leave_if_stopping
    sleep 0.5
done
leave_if_stopping
"""
"""Waits for the step of an earlier command. A host that shuts down counts as away."""

STEP: Final = f"""
work=$(mktemp -d /run/muster-hosts/step.XXXXXX)
trap 'rm -r "$work"' EXIT
trap '' HUP PIPE
cat >"$work/input"
[ "$(wc -c <"$work/input")" = "$size" ]
printf '%s\\n' "$step" >"$work/step"
{AWAIT_STEP}
[ ! -e /etc/environment ] || sed 's/^ *export  *//' /etc/environment >{STEP_ENVIRONMENT}
systemd-run --quiet --collect --unit=muster-hosts --service-type=oneshot \\
    --setenv=LC_ALL=C.UTF-8 -p EnvironmentFile=-{STEP_ENVIRONMENT} \\
    -p StandardInput="file:$work/input" -p StandardOutput=truncate:{LOG} -p StandardError=inherit \\
    sh -eu "$work/step" && exit
leave_if_stopping
cat {LOG} >&2
exit 1
"""
"""`systemd-run --wait` would need D-Bus, which a bare host may lack."""


class Away(NotDone):
    """ssh does not reach the host, or has lost it."""


class Busy(NotDone):
    """Another command, which `holder` describes, works on the host."""

    holder = ""


def bind(script: str, *words: str, **values: object) -> str:
    """A script with these arguments and variables. It takes each of them as plain text."""
    assignments = (f"{name}={shlex.quote(str(value))}\n" for name, value in values.items())
    return f"set -- {shlex.join(words)}\n{''.join(assignments)}{script}"


class Shell:
    """Errors of its methods: Away; NotDone if sudo or a script fails."""

    def __init__(self, address: Address, control: Path, ask_password: Callable[[str], str]) -> None:
        """`control`: a path for the socket of the shared connection."""
        self.name = address.text.removeprefix("ssh://")
        """For messages."""
        user = ["-l", address.user] if address.user else []
        port = ["-p", str(address.port)] if address.port else []
        self._destination = [*user, *port, "--", address.host]
        self._control = control
        self._ask_password = ask_password
        self._password: str | None = None
        self._master: subprocess.Popen[bytes] | None = None
        self._closed = threading.Event()

    def open(self, holder: str, *, may_prompt: bool = False) -> bool:
        """Connect, and take the lock unless `holder` is "". Returns whether an earlier command's
        step still runs. Errors: also Busy."""
        self.close()
        options = "-oControlMaster=yes", *(() if may_prompt else ("-oBatchMode=yes",))
        script = bind(HOLD, holder=holder, timeout_s=LOCK_TIMEOUT_S)
        for attempts_left in reversed(range(CONNECT_ATTEMPTS)):
            began = time.monotonic()
            try:
                self._master = self._start(script, *options)
                break
            except Away:
                if not attempts_left or time.monotonic() - began < CONNECT_TIMEOUT_S:
                    raise
        master = self._master
        assert master is not None
        assert master.stdout is not None
        word, _, rest = master.stdout.readline().decode(errors="replace").strip().partition(" ")
        if word == "busy":
            error = Busy(f"{self.name} is busy with {rest}", "repeat this when that has ended")
            error.holder = rest
            raise error
        if word != "free":
            raise self._failure(master, b"")
        self._closed = threading.Event()
        threading.Thread(target=_send_heartbeats, args=(master, self._closed), daemon=True).start()
        return rest == "loaded"

    @property
    def is_open(self) -> bool:
        return self._master is not None and self._master.poll() is None

    def close(self) -> None:
        """A step goes on without the connection."""
        self._closed.set()
        if self._master is not None:
            with self._master as master:
                master.terminate()
            self._master = None
        self._control.unlink(missing_ok=True)

    def run(self, script: str, data: bytes = b"") -> str:
        """Run a script that reads `data`, and return its output."""
        if not self.is_open:
            raise Away(f"the connection to {self.name} has ended", "repeat this command")
        with self._start(script, "-oControlMaster=no", "-oBatchMode=yes") as process:
            output, errors = process.communicate(data)
        if process.returncode:
            raise self._error(process.returncode, errors)
        return output.decode(errors="replace")

    def change(self, script: str, data: bytes = b"") -> None:
        """Run a script in a unit of systemd, which outlives the connection. `data` stays in a file
        in memory that only root can read."""
        try:
            self.run(bind(STEP, step=script, size=len(data)), data)
        except Away:
            raise
        except NotDone as error:
            error.hint = f"{LOG} on that host has the whole output. Then repeat this command"
            raise

    def _start(self, script: str, *options: str) -> subprocess.Popen[bytes]:
        argv = ["ssh", *options, *OPTIONS, "-S", str(self._control), *self._destination, COMMAND]
        pipe = subprocess.PIPE
        process = subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=pipe, bufsize=0)  # noqa: S603 (the address is checked)
        try:
            self._until_marker(process)
            _send(process, base64.b64encode(script.encode()))
        except BaseException:
            with process:
                process.kill()
            raise
        return process

    def _until_marker(self, process: subprocess.Popen[bytes]) -> None:
        """Skip what the user's profile prints, and answer sudo's first prompt."""
        assert process.stdout is not None
        assert process.stderr is not None
        output, errors = bytearray(), bytearray()
        has_replied = False
        with selectors.DefaultSelector() as selector:
            selector.register(process.stdout, selectors.EVENT_READ, output)
            selector.register(process.stderr, selectors.EVENT_READ, errors)
            while not output.endswith(f"{MARKER}\n".encode()):
                if not selector.get_map():
                    error = self._failure(process, bytes(output + errors))
                    error.hint = error.hint or NO_ROOT
                    raise error
                for key, _ in selector.select():
                    key.data.extend(chunk := os.read(key.fd, 4096))
                    if not chunk:
                        selector.unregister(key.fileobj)
                if PROMPT.encode() in errors:
                    if has_replied:
                        reason = f"{self.name}: sudo refuses the password"
                        raise NotDone(reason, "repeat this command with the right one")
                    if self._password is None:
                        self._password = self._ask_password(self.name)
                    _send(process, self._password.encode())
                    has_replied = True
                    errors.clear()

    def _failure(self, process: subprocess.Popen[bytes], printed: bytes) -> NotDone:
        _, errors = process.communicate()
        return self._error(process.returncode, printed + errors)

    def _error(self, code: int, printed: bytes) -> NotDone:
        lines = printed.decode(errors="replace").splitlines()
        reasons = (each.strip() for each in reversed(lines) if not each.startswith("  hint:"))
        reason = next(filter(None, reasons), f"exit code {code}").removeprefix("muster: ")
        if code == SSH_FAILED:
            how = shlex.join(["ssh", *(each for each in self._destination if each != "--")])
            return Away(f"cannot reach {self.name}: {reason}", f"{how} shows more")
        return NotDone(f"{self.name}: {reason}", "")


def _send(process: subprocess.Popen[bytes], line: bytes) -> None:
    assert process.stdin is not None
    rest = memoryview(line + b"\n")
    with contextlib.suppress(BrokenPipeError):  # its exit code says more
        while rest:
            rest = rest[process.stdin.write(rest) :]


def _send_heartbeats(master: subprocess.Popen[bytes], closed: threading.Event) -> None:
    with contextlib.suppress(ValueError):  # `close` has closed the pipe meanwhile
        while not closed.wait(HEARTBEAT_INTERVAL_S):
            _send(master, b"")
