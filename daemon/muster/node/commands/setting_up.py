"""Set this host up as a node: what `muster init` and `muster join` share.

They first check all that can be known: whether the host is a node already, whether its ports are
free, and whether it reaches a member that has the same secret, in both directions. The checks are
those of `muster doctor`. Only then they write. If a file cannot be written, they remove the others.

`muster init` writes the decision to create a cluster into the state directory, and not into the
configuration. With the setting `bootstrap_expect = 1`, a host that has lost its disk would create a
second cluster. Without it, that host waits for the others, like every new member.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import re
import shutil
import subprocess
import time
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Any, Final

import trio

from muster.base.config.editing import replacing_config
from muster.base.config.load import DEFAULT, FILE_BYTES_MAX, ConfigHost, Loaded, load_config
from muster.base.config.paths import SYSTEM_CONFIG
from muster.base.config.schema import NODE_PORT, WorkerSection
from muster.base.config.secret_file import write_secret_file
from muster.base.config.text_files import read_text
from muster.base.identity import load_or_create, read_machine_id
from muster.base.world import SystemEntropy
from muster.client.blocking import Client
from muster.client.errors import Conflict
from muster.health.doctor import this_host
from muster.health.doctor.before_start import check_before_start
from muster.health.doctor.findings import CheckVerdict, Finding
from muster.health.doctor.peer_check import REFUSED, Target
from muster.health.doctor.peer_findings import evaluate_peer
from muster.health.doctor.state_directory import StoredIdentity
from muster.node.commands.worker_options import OPTIONS, Allowed
from muster.runtime.executor import write_record
from muster.scheduler.commands.waiting import NotDone
from muster.store.commands.recovery import opened_state
from muster.store.disk.state_replacement import CLUSTER_NAME, FOUNDING_NAME
from muster.store.disk.superblock import SUPERBLOCK_NAME
from muster_protocol.base.crypto.keyring import Keyring, format_secrets
from muster_protocol.base.wire.diagnosis import FINE
from muster_protocol.base.wire.framing import encode
from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.worker_settings import DEFAULT_USER
from muster_protocol.store.bootstrap import Bootstrap, BootstrapRecord, CandidatesSeen
from muster_protocol.text import toml_value
from muster_protocol.types import Address, parse_address

if TYPE_CHECKING:
    from muster.control.cli.context import Context
    from muster_protocol.control.methods import DiagnosisResult, StatusResult

HEALTHY_TIMEOUT_S: Final = 60.0
"""How long to wait for a healthy cluster. On an idle host, it takes some seconds."""

POLL_INTERVAL_S: Final = 0.3

PROGRAMS: Final = "to let the cluster run programs here: systemctl enable --now muster-worker"

WORKER: Final = "muster-worker"

BOOTED: Final = Path("/run/systemd/system")
"""This directory exists if systemd runs the host: sd_booted(3)."""

WHERE_TO_FIND_IT: Final = (
    "`muster init` has shown the right one; members have it in /etc/muster/secret"
)

_FIXES: Final[Mapping[str, tuple[str, str]]] = {
    "wrong-secret": ("has another cluster secret", WHERE_TO_FIND_IT),
    REFUSED: ("runs no musterd", "set that host up first: muster init"),
    "self": ("is this host", "name a host that is a member"),
}
"""Advice for a new node about a member, by the result of a stream to it. For all other results,
the doctor's advice is right."""


class NewNode:
    """The node that this host is to become."""

    def __init__(
        self,
        config: str | None,
        context: Context,
        join: Sequence[str] = (),
        *,
        is_new: bool = True,
        worker: Allowed | None = None,
    ) -> None:
        """`config`: the node's configuration file; None for that of the host's service. `join`:
        where members are. `is_new`: False for a host that has its settings and its secret.
        `worker`: set the worker up too, and allow it these things.

        Errors: Conflict if there is a node already; PermissionError; ConfigInvalid.
        """
        if config is None and os.geteuid() != 0:
            reason = (
                "only root can set this host up; for a node of your own, name a file by --config"
            )
            raise PermissionError(errno.EPERM, reason)
        self.config = Path(config or SYSTEM_CONFIG).absolute()
        self.secret = self.config.with_name("secret")
        self._context = context
        is_system = self.config == Path(SYSTEM_CONFIG)
        self._is_service = is_system and BOOTED.is_dir() and _systemctl("cat")
        self._settings: dict[str, Any] = {"join": list(join)} if join else {}
        if not is_system:  # else systemd hands the secret over
            self._settings["secret_file"] = str(self.secret)
        self.state = Path(self._load().config.node.state_dir)
        self._text = ""
        if self.config.exists():
            self._text = read_text(self.config, bytes_max=FILE_BYTES_MAX)
        if is_new:
            self._check_is_new()
        self._worker = worker
        if worker is not None:
            self._allow(worker)

    def _allow(self, allowed: Allowed) -> None:
        """Add to [worker] in the text that `write` stores. Errors: ConfigInvalid, UsageError."""
        self._load({f"worker.{key}": values for key, values in allowed.items()})
        # The first user is the default. That must not be the one with the ingress's private keys.
        always = {"users": [self.default_user, ingress.USER], "data": [ingress.VOLUME]}
        for key in OPTIONS:
            for entry in (*always.get(key, ()), *allowed.get(key, ())):
                self._text = with_worker_entry(self._text, key, entry)

    @property
    def worker_section(self) -> WorkerSection:
        """The settings of the worker as they are on the disk."""
        return self._load().config.worker

    @property
    def default_user(self) -> str:
        """The user for programs that name none."""
        if present := self.worker_section.users:
            return present[0]
        uid = os.geteuid()
        return pwd.getpwuid(uid).pw_name if uid else DEFAULT_USER

    def worker_lines(self) -> list[str]:
        """The messages about the worker that the user gets after `start`."""
        if self._worker is None:
            return [PROGRAMS] if self._is_service else []
        lines = [f"start its worker: {WORKER} --config {quote(str(self.config))}"]
        if self._is_service:
            lines = [f"its worker runs what [worker] in {self.config} allows"]
        if "images" in self._worker and shutil.which("podman") is None:
            lines.append("containers need Podman, which is missing: apt install podman")
        return lines

    @property
    def start_command(self) -> str:
        """The command that starts the node."""
        if self._is_service:
            return "systemctl start musterd"
        return f"musterd --config {quote(str(self.config))}"

    def _load(self, flags: Mapping[str, Any] | None = None) -> Loaded:
        """The configuration as it will be. Errors: ConfigInvalid."""
        settings = {**self._settings, "secret_file": str(self.secret)}
        return load_config(
            self.config if self.config.exists() else os.devnull,
            flags={f"cluster.{key}": value for key, value in settings.items()} | dict(flags or {}),
            host=ConfigHost(self._context.environ, os.geteuid(), os.uname().nodename),
        )

    def _check_is_new(self) -> None:
        given = tomllib.loads(self._text).get("cluster", {})
        evidence = [f"{self.config} sets cluster.{key}" for key in self._settings if key in given]
        states = (self.state / name for name in (SUPERBLOCK_NAME, CLUSTER_NAME, FOUNDING_NAME))
        evidence += [f"{path} exists" for path in (self.secret, *states) if path.exists()]
        if evidence:
            files = f"{self.secret} and {self.state} away, and empty [cluster] in {self.config}"
            raise Conflict(
                f"this host is set up already: {evidence[0]}; nothing changed",
                f"{self.start_command} starts its node. To begin anew: muster leave, move {files}",
            )

    # --- checks -----------------------------------------------------------------------------------

    def members(self) -> tuple[Address, ...]:
        """Where `join` leads. Errors: NotDone; UsageError if it names no other host."""
        config = self._load().config
        named, nameless = this_host.look_up(config.join_names)
        _raise_first(this_host.check_addresses(config, named, nameless))
        others = this_host.other_nodes(config, named)
        if not others:
            why = [f"{name} has no address: {reason}" for name, reason in nameless.items()]
            version = config.bind_address.family
            why.append(f"{config.cluster.join[0]} is this host, or has no {version} address")
            raise UsageError(why[0])
        return tuple(others)

    def check(self, secrets: Sequence[bytes], members: Sequence[Address] = ()) -> Address:
        """Check that the node can start, and that it can join one of `members`. Returns the address
        at which others reach it. Errors: NotDone with the reason and a fix; LocalError."""
        self.stop()  # a daemon without a secret has no cluster that would miss it
        loaded = self._load()
        ring = Keyring(secrets, label=loaded.config.cluster.label)
        targets = [Target(address, "asked") for address in members]
        diagnose = partial(
            check_before_start, loaded, ring, StoredIdentity(), targets, may_bind=True
        )
        diagnosis, ports = trio.run(diagnose)
        others = [
            peer.shown_label for peer in diagnosis.peers if peer.shown_label not in ("", ring.label)
        ]
        if others and loaded.origin("cluster.label") == DEFAULT:
            self._settings["label"] = others[0]  # perhaps the secret is right with this label
            return self.check(secrets, members)
        _raise_first(ports)
        if not diagnosis.back:
            raise NotDone(
                "this host has no address at which others can reach it",
                f'check its network; if it has IPv6 only, set node.bind = "::" in {self.config}',
            )
        _check_members(diagnosis)
        return parse_address(diagnosis.back, default_port=NODE_PORT)

    # --- changes ----------------------------------------------------------------------------------

    def write(self, secrets: Sequence[bytes], *, creates_cluster: bool) -> None:
        """Write the secret and the configuration, and create a cluster if the node does not join
        one. Errors: LocalError, OSError; then nothing has changed."""
        text = with_settings(self._text, self._settings)
        file = self.config.resolve()  # if the name is a link, replace its target
        file.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.ExitStack() as undo:
            comment = "muster cluster secret: the same on every host"
            write_secret_file(str(self.secret), format_secrets(secrets, comment=comment))
            undo.callback(self.secret.unlink)
            with replacing_config(file) as new:
                new.write(text.encode())
                new.flush()  # a full disk must fail before there is a cluster
                if creates_cluster:
                    _create_cluster(self.state)
            undo.pop_all()

    def write_worker(self) -> None:
        """Store what the worker is allowed, on a host that is set up already. Errors: OSError."""
        with replacing_config(self.config.resolve()) as new:
            new.write(self._text.encode())

    def stop(self) -> None:
        """Stop the service, if this host has one."""
        if self._is_service:
            _systemctl("stop")

    def start(self, *, is_restored: bool = False, waits: bool = True) -> StatusResult | None:
        """Start the service, and wait until the cluster is healthy. Without systemd, the user has
        to start the node, and this returns None. `is_restored`: a quorum is enough, because
        programs on hold are a problem. `waits`: False to return the first status.

        Errors: NotDone if the service does not start, or the cluster does not work in time.
        """
        if not self._is_service:
            return None
        if not _systemctl("enable", "--now"):
            reason = "this host is set up, but musterd does not start"
            raise NotDone(reason, f"journalctl -u musterd says why; then: {self.start_command}")
        for verb in ("enable", "restart") if self._worker is not None else ():
            if not _systemctl(verb, unit=WORKER):
                how = f"journalctl -u {WORKER} says why; then: systemctl enable --now {WORKER}"
                raise NotDone(f"this host is set up, but {WORKER} does not start", how)
        try:
            with Client(self._load().config.control.socket, token="") as client:
                if not waits:
                    return client.status()
                return self._until_healthy(client, is_restored=is_restored)
        finally:
            self._context.terminal.progress("")

    def _until_healthy(self, client: Client, *, is_restored: bool = False) -> StatusResult:
        """Errors: NotDone after `HEALTHY_TIMEOUT_S`, unless the cluster works by then. A problem
        that it had before is no reason to fail."""
        deadline = time.monotonic() + HEALTHY_TIMEOUT_S
        while True:
            status = client.status()
            is_late = time.monotonic() > deadline
            is_held = any(each.key == "programs" for each in status.problems)  # until a later step
            is_enough = (is_late or is_restored or is_held) and status.verdict == "DEGRADED"
            if status.verdict == "HEALTHY" or is_enough:
                return status
            if is_late:
                state = f"{status.word}: {status.reason}"
                raise NotDone(f"this host is set up, but not healthy yet: {state}", "muster status")
            self._context.terminal.progress(f"the node starts: {status.reason}")
            time.sleep(POLL_INTERVAL_S)


def with_settings(text: str, settings: Mapping[str, Any], section: str = "cluster") -> str:
    """A configuration file with more settings in a section. All else in it stays as it is. Errors:
    UsageError if it has that table, but not as a section."""
    added = "".join(f"{key} = {toml_value(value)}\n" for key, value in settings.items())
    text += "" if text.endswith("\n") or not text else "\n"
    header = re.search(rf"^[ \t]*\[[ \t]*{section}[ \t]*\].*\n", text, re.MULTILINE)
    if header is None:
        new = f"{text}\n[{section}]\n{added}".lstrip("\n")
    else:
        new = text[: header.end()] + added + text[header.end() :]
    try:
        tomllib.loads(new)
    except tomllib.TOMLDecodeError as error:
        raise UsageError(f"write [{section}] as a section of the configuration") from error
    return new


def with_worker_entry(text: str, key: str, entry: str) -> str:
    """A configuration file with this entry in a list of [worker]. Comments stay. Errors: as
    `with_settings`."""
    wanted = tomllib.loads(text)
    entries = wanted.get("worker", {}).get(key)
    if entries is None:
        return with_settings(text, {key: [entry]}, "worker")
    if entry in entries:
        return text
    entries.append(entry)
    # tomllib gives no positions, so it judges each place where the list may end.
    for end in re.finditer(r"\]", text):
        for comma in (", ", ""):
            new = text[: end.start()] + comma + toml_value(entry) + text[end.start() :]
            with contextlib.suppress(tomllib.TOMLDecodeError):
                if tomllib.loads(new) == wanted:
                    return new
    raise UsageError(f"cannot add {entry} to worker.{key}: add it in the configuration")


def _check_members(diagnosis: DiagnosisResult) -> None:
    """Check that a member answers, and that the new node can work with it. One is enough. Errors:
    NotDone."""
    for peer in [peer for peer in diagnosis.peers if peer.stream == FINE] or diagnosis.peers:
        if peer.stream in _FIXES:
            what, fix = _FIXES[peer.stream]
            raise NotDone(f"{peer.address} {what}", fix)
        _raise_first(evaluate_peer(peer, diagnosis))


def _raise_first(findings: Iterable[Finding]) -> None:
    """Errors: NotDone with the first finding that is a failure."""
    for finding in findings:
        if finding.verdict is CheckVerdict.FAIL:
            subject = f"{finding.subject}: " if finding.subject else ""
            raise NotDone(f"{subject}{finding.what}", finding.fix)


def _create_cluster(directory: Path) -> None:
    """Decide that the node in this state directory founds a cluster alone. Its start carries that
    out. Errors: LocalError if a daemon uses the directory; StorageError, OSError."""
    machine = read_machine_id()  # before we are the directory's owner, who may see less than root
    # If this is new, systemd hands it to the daemon's user at the start (StateDirectory=).
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with opened_state(directory) as files:
        token = SystemEntropy().token_bytes
        identity, _ = load_or_create(files, SystemEntropy(), machine=machine)
        founder = Bootstrap(
            me=identity.node_id,
            expect=1,
            record=BootstrapRecord(),
            founded=False,
            fresh_id=lambda: token(16).hex(),
            now=0.0,
        )
        founder.handle(CandidatesSeen({}, ()), now=0.0)
        write_record(files, FOUNDING_NAME, encode(founder.record))


def _systemctl(verb: str, *options: str, unit: str = "musterd") -> bool:
    """Run `systemctl` for a unit. Returns whether it succeeded."""
    command = ["systemctl", verb, *options, unit]
    done = subprocess.run(command, capture_output=True, check=False)  # noqa: S603 (no user input)
    return done.returncode == 0
