"""`muster debug`: collects everything that a bug report needs in one file.

The daemon answers one request after another, so that one failure does not affect the other
answers. While the daemon runs, nothing is read from its directory, because members of its group may
not read that. The files are read only if no daemon answers.

A bundle is a tar.gz of a directory. Its MANIFEST.json lists each file with its size and SHA-256. It
also lists the files that could not be collected, with the reason, because a missing file is no
error. A bundle never replaces a file, and only its owner can read it.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import io
import os
import platform
import re
import stat
import sys
import tarfile
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.client.errors import SocketForbidden, TimedOut, Unreachable
from muster.control.cli.context import Command, Context, Exit, exit_of
from muster.control.cli.parser import Parser, Verbs
from muster.control.cli.render import Block, to_json
from muster_protocol.access.tokens import without_tokens
from muster_protocol.errors import MusterError, UsageError
from muster_protocol.units import short_size

if TYPE_CHECKING:
    import argparse


EXAMPLES = """
muster debug bundle                              # creates muster-debug-HOST-TIME.tar.gz
muster debug bundle --output /tmp/report.tar.gz
muster debug bundle --with-flight                # for replays; includes stored values
"""

HELP = """
The file holds status, members, raft, partition, components, info, settings, versions, metrics,
events and the last lines of the log. MANIFEST.json lists these, and what could not be collected.
The file never holds secrets. It holds values of the store only with --with-flight, because the
flight record contains the replicated log. It does hold names: of hosts, of addresses, and of keys
that were written from this host.

Exit codes: 0 the file is complete; 3 no daemon runs, so the file holds only what can be read
without one (6: no permission for the socket; 7: the daemon does not answer in time); 1 the file
could not be written, or exists already: muster overwrites nothing.
"""


class BundledFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file of a bundle."""

    name: str
    size_bytes: int
    sha256: str


class MissingFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file that the bundle lacks, and the reason."""

    name: str
    reason: str


class BundleManifest(msgspec.Struct, frozen=True, kw_only=True):
    """The list of a bundle's files. `created`: wall seconds of the host."""

    schema: str = "muster.debug-bundle/1"
    build: str
    created: float
    files: list[BundledFile]
    missing: list[MissingFile]


class BundleResult(msgspec.Struct, frozen=True, kw_only=True):
    """Where the bundle is, and what it lacks."""

    schema: str = "muster.debug-bundle-written/1"
    path: str
    size_bytes: int
    files: list[str]
    missing: list[MissingFile]


class Bundle:
    """The files that have been collected so far, and the reasons for those that could not be."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self._missing: dict[str, str] = {}

    def add(self, name: str, content: Any) -> None:
        """Add a file: bytes, text, or a value as JSON."""
        text = content if isinstance(content, bytes | str) else to_json(content)
        self.files[name] = without_tokens(text).encode() if isinstance(text, str) else text

    def lack(self, name: str, reason: object) -> None:
        """List a file as missing, unless the bundle has it. The first reason counts."""
        if name not in self.files:
            self._missing.setdefault(name, without_tokens(str(reason)))

    def manifest(self, created: float) -> BundleManifest:
        """The list of the files."""
        from muster.version import __version__

        files = [
            BundledFile(name=name, size_bytes=len(data), sha256=hashlib.sha256(data).hexdigest())
            for name, data in self.files.items()
        ]
        missing = [MissingFile(name=name, reason=reason) for name, reason in self._missing.items()]
        return BundleManifest(build=__version__, created=created, files=files, missing=missing)


def arguments(parser: Parser) -> None:
    bundle = Verbs(parser).add(
        "bundle", "write this host's diagnostics to a support bundle", EXAMPLES
    )
    bundle.add_argument(
        "--output", metavar="FILE", help="name of the new file; it must not exist yet"
    )
    bundle.add_argument(
        "--with-flight",
        action="store_true",
        help="include the flight record, which holds values of the store",
    )
    bundle.add_argument(
        "--no-flight",
        action="store_false",
        dest="with_flight",
        help="leave the flight record out (default)",
    )
    bundle.add_argument(
        "--state-dir",
        metavar="DIR",
        help="state directory to read if no daemon answers (default: from the settings)",
    )
    bundle.epilog = HELP


def run(args: argparse.Namespace, context: Context) -> int:
    if args.output == "-":
        raise UsageError("the bundle cannot go to standard output: name a file with --output FILE")
    created = time.time()
    host = re.sub(r"[^A-Za-z0-9.-]", "_", os.uname().nodename)[:40]
    directory = f"muster-debug-{host}-{time.strftime('%Y%m%dT%H%M%SZ', time.gmtime(created))}"
    path = args.output or f"{directory}.tar.gz"
    if os.path.lexists(path):
        raise FileExistsError(17, "the file exists already; muster does not overwrite it", path)
    bundle = Bundle()
    bundle.add("platform.json", platform_facts())
    no_answer = _ask_everything(bundle, context, with_flight=args.with_flight)
    if no_answer is not None:
        _read_files(bundle, context, state_dir=args.state_dir, with_flight=args.with_flight)
    if not args.with_flight:
        reason = "left out, because it holds values of the store: use --with-flight to include it"
        bundle.lack("flight", reason)
    manifest = bundle.manifest(created)
    data = _packed(directory, {"MANIFEST.json": to_json(manifest).encode(), **bundle.files})
    _write_new(path, data)
    names = [file.name for file in manifest.files]
    result = BundleResult(path=path, size_bytes=len(data), files=names, missing=manifest.missing)
    context.show(result, _bundle_view)
    if no_answer is None:
        return Exit.OK
    context.terminal.note("no daemon answered: the file holds only what can be read without one")
    return exit_of(no_answer)


def _packed(directory: str, files: Mapping[str, bytes]) -> bytes:
    """The tar.gz, with everything below `directory`."""
    buffer = io.BytesIO()
    now = int(time.time())
    with (
        gzip.GzipFile(fileobj=buffer, mode="wb") as zipped,
        tarfile.open(fileobj=zipped, mode="w") as tar,
    ):
        for name, data in files.items():
            info = tarfile.TarInfo(f"{directory}/{name}")
            info.size = len(data)
            info.mode = 0o600
            info.mtime = now
            tar.addfile(info, io.BytesIO(data))
    return buffer.getvalue()


def _write_new(path: str, data: bytes) -> None:
    """Write a new file, completely or not at all. Errors: OSError, with the file's name."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
    except BaseException:
        os.unlink(path)
        raise


LOG_LINES_MAX: Final = 2_000
EVENTS_MAX: Final = 100_000
"""Both limits are above the number of lines and events that a daemon retains."""

FILE_BYTES_MAX: Final = 16 * 1024 * 1024
"""The most that is read of one file, if no daemon runs."""

PACKAGES: Final = ("trio", "msgspec", "msgpack", "pysyncobj", "cryptography", "psutil")


def platform_facts() -> dict[str, Any]:
    """The host's system and the versions of packages, but no environment variables."""
    from importlib import metadata

    from muster.version import __version__

    release: Mapping[str, str] = {}
    with contextlib.suppress(OSError):
        release = platform.freedesktop_os_release()
    versions = {}
    for package in PACKAGES:
        try:
            versions[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            versions[package] = "not installed"
    return {
        "build": __version__,
        "python": sys.version,
        "kernel": f"{platform.system()} {platform.release()} {platform.machine()}",
        "system": release.get("PRETTY_NAME", ""),
        "cpus": os.cpu_count(),
        "packages": versions,
    }


def _ask_everything(bundle: Bundle, context: Context, *, with_flight: bool) -> MusterError | None:
    """Put the daemon's replies into the bundle. Stop at the first request that it does not answer
    in time, and return that error."""

    def events() -> str:
        items = context.requests.events(limit=EVENTS_MAX)
        return "".join(to_json(item, one_line=True) for item in items)

    def log() -> str:
        items = context.requests.monitor(level="debug", last=LOG_LINES_MAX, follow=False)
        return "".join(f"{item.time} {item.text}\n" for item in items)

    # Even `context.client` can fail, for example with a missing token file.
    requests: dict[str, Callable[[], object]] = {
        "status.json": lambda: context.client.status(),
        "members.json": lambda: context.requests.members(),
        "raft.json": lambda: context.client.admin.raft(),
        "partition.json": lambda: context.client.admin.partition(),
        "agents.json": lambda: context.client.admin.components(),
        "info.json": lambda: context.client.info(),
        "config.json": lambda: context.client.admin.config(),
        "version.json": lambda: context.client.version(),
        "metrics.txt": lambda: context.client.admin.metrics(),
        "events.jsonl": events,
        "log.txt": log,
    }
    for name, ask in requests.items():
        try:
            bundle.add(name, ask())
        except (Unreachable, SocketForbidden, TimedOut) as no_answer:
            for missing in requests.keys() - {"events.jsonl"}:  # the state directory has these
                bundle.lack(missing, no_answer)
            return no_answer
        except MusterError as error:
            bundle.lack(name, error)
    if with_flight:
        try:
            for part in context.requests.debug_flight():
                name = f"flight/{os.path.basename(part.name)}"
                bundle.files[name] = bundle.files.get(name, b"") + part.data
        except MusterError as error:
            bundle.lack("flight", error)
    return None


# --- without a daemon -------------------------------------------------------------------------


def _read_files(
    bundle: Bundle, context: Context, *, state_dir: str | None, with_flight: bool
) -> None:
    from muster.base.flight.flight_records import FILE_NAMES as FLIGHT_NAMES
    from muster.health.events.records import FILE_NAMES, event_of, item_of, read_event_file

    directory = state_dir or _configured(bundle, context)
    if directory is None:
        bundle.lack("events.jsonl", "the state directory is unknown: name it with --state-dir")
        return
    records: list[tuple[int, bytes]] = []
    for name in FILE_NAMES:
        records += read_event_file(_read(bundle, directory, name, "events.jsonl")).events
    events = filter(None, (event_of(record) for _, record in sorted(records)))
    if lines := "".join(to_json(item_of(event), one_line=True) for event in events):
        bundle.add("events.jsonl", lines)
    bundle.lack("events.jsonl", f"there is none in {directory}")
    for name in FLIGHT_NAMES if with_flight else ():
        if data := _read(bundle, directory, name, f"flight/{name}"):
            bundle.add(f"flight/{name}", data)
        bundle.lack(f"flight/{name}", f"there is none in {directory}")


def _configured(bundle: Bundle, context: Context) -> str | None:
    """The state directory that the configuration names. Its settings go into the bundle."""
    from muster.base.config.load import ConfigHost, load_config
    from muster_protocol.control.methods import ConfigItem, ConfigResult

    try:
        host = ConfigHost(context.environ, os.geteuid(), os.uname().nodename)
        loaded = load_config(None, host=host)
    except MusterError as error:
        bundle.lack("config-file.json", error)
        return None
    items = [ConfigItem(key=i.key, value=i.value, origin=i.origin) for i in loaded.items]
    bundle.add("config-file.json", ConfigResult(path=loaded.path, items=items))
    return loaded.config.node.state_dir


def _read(bundle: Bundle, directory: str, name: str, wanted: str) -> bytes:
    """Read a file of the state directory. Returns nothing if there is none, or if it cannot be
    read; the bundle then lists the reason. The directory's owner could have put a link to another
    user's file there, and the bundle leaves this host. So this reads only regular files, with the
    owner's rights."""
    from muster.store.commands.recovery import as_owner

    path = os.path.join(directory, name)
    try:
        with as_owner(Path(directory)), open(path, "rb", opener=_open_no_follow) as handle:
            if not stat.S_ISREG(os.fstat(handle.fileno()).st_mode):
                raise OSError(0, "not a regular file")
            return handle.read(FILE_BYTES_MAX)
    except FileNotFoundError:
        if not os.path.isdir(directory):
            bundle.lack(wanted, f"{directory}: there is no such directory")
    except OSError as error:
        bundle.lack(wanted, f"{path}: {error.strerror}")
    return b""  # the second file of a ring comes when the first is full


def _open_no_follow(path: str, flags: int) -> int:
    """Open a file, but follow no link, and do not wait for the other end of a pipe."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)


# --- output ---------------------------------------------------------------------------------------


def _bundle_view(result: BundleResult) -> list[Block]:
    """The path of a bundle, and the files that it lacks."""
    files = "1 file" if len(result.files) == 1 else f"{len(result.files)} files"
    reasons: dict[str, list[str]] = {}
    for file in result.missing:
        reasons.setdefault(file.reason, []).append(file.name)
    lacking = [f"  without {', '.join(names)}: {reason}" for reason, names in reasons.items()]
    return [f"written: {result.path} ({files}, {short_size(result.size_bytes)})", *lacking]


DEBUG = Command(run, EXAMPLES, arguments)
