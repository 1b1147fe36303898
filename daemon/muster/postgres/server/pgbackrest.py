"""Runs pgBackRest. All methods block. Errors: LocalError, OSError.

Its options are environment variables, so no secret is an argument or on a disk, and a host's own
`/etc/pgbackrest` plays no part. Even a directory is read only through pgBackRest, because a process
that hangs on a dead mount can be killed, and a thread cannot.
"""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import os
import re
import shutil
import subprocess
import zlib
from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import IO, Any, Final

import msgspec

from muster.base.atomic_files import replacing
from muster.postgres.server.place import ERROR_LENGTH_MAX, Place, run_tool
from muster_protocol.errors import LocalError
from muster_protocol.programs.postgres import archives as a
from muster_protocol.programs.postgres import coverage as c

VERSION_MIN: Final = 2, 41
"""Earlier ones cannot annotate a backup."""

IO_TIMEOUT: Final = "--io-timeout=20"
"""pgBackRest retries for so long. Backups and restores keep its default of a minute."""

CONTACT_TIMEOUT_S: Final = 30.0
TIMEOUT_S: Final = 120.0
"""For one segment, or one directory."""

BULK_TIMEOUT_S: Final = 3_600.0
"""To list or delete a whole stanza."""

NOTES: Final = "muster"
"""The key of a backup's annotation."""

_FILE: Final = re.compile(r"/(?:([0-9A-F]{24})-[0-9a-f]{40}(?:\.\w+)?|([0-9A-F]{8}\.history))$")
LAST_COMMITS_MAX: Final = 1_000
"""Each check of a busy database adds one."""

_COMMIT: Final = re.compile(r"lsn: (\w+)/(\w+), prev \S+ desc: COMMIT\w* (?:\d+: )?(\S+ \S+) UTC")


class PgBackRest:
    """A repository, as one server sees it."""

    def __init__(self, place: Place, repository: a.Repository, generation: str) -> None:
        self.stanza = a.stanza_of(place.name, generation)
        self._place = place
        self._repository = repository
        self.temporary = place.runtime / "wal"
        """A directory for two segments, which no other process may use meanwhile."""
        self.has_own_wal = False
        """This server is the primary, so its files have the contents that their names say."""
        self._paths: dict[str, dict[str, str]] = {}
        """Those of the WAL files in each stanza, by name, as of its last inventory."""
        self._last_commits: dict[tuple[str, int], float] = {}
        options = {
            "config": os.devnull,
            "log-level-console": "off",
            "log-level-stderr": "warn",
            "log-level-file": "off",
            "lock-path": place.runtime / "pgbackrest",
            "spool-path": place.runtime / "pgbackrest",
            "pg1-path": place.data,
            "pg1-port": place.settings.port,
            "pg1-socket-path": place.runtime,
            "pg1-user": "postgres",
            "compress-type": "gz",  # for the WAL, which Python then can read
            "compress-level": 1,
            "repo1-cipher-type": "aes-256-cbc",
            "repo1-cipher-pass": repository.passphrase,
            **self._storage(),
        }
        self.variables = {
            f"PGBACKREST_{key.upper().replace('-', '_')}": str(value)
            for key, value in options.items()
        }

    def _storage(self) -> dict[str, object]:
        repository = self._repository
        if not repository.location.startswith(a.S3):
            return {"repo1-path": repository.location}
        bucket, _, path = repository.location.removeprefix(a.S3).partition("/")
        options: dict[str, object] = {
            "repo1-type": "s3",
            "repo1-path": f"/{path}",
            "repo1-s3-bucket": bucket,
            "repo1-s3-key": repository.key,
            "repo1-s3-key-secret": repository.secret,
            "repo1-s3-region": repository.region,
            "repo1-s3-endpoint": repository.endpoint or f"s3.{repository.region}.amazonaws.com",
            "repo1-s3-uri-style": "path" if repository.endpoint or "." in bucket else "host",
        }
        if authority := repository.authority.encode():
            file = self._place.runtime / f"s3-{hashlib.sha256(authority).hexdigest()[:16]}.pem"
            with replacing(file, sync=False) as opened:
                opened.write(authority)
            options["repo1-storage-ca-file"] = file
        return options

    def run(
        self,
        *words: str | Path,
        stanza: str | None = None,
        timeout_s: float = TIMEOUT_S,
        into: IO[bytes] | None = None,
    ) -> str:
        """`stanza`: by default, this generation's; "" for none."""
        stanza = self.stanza if stanza is None else stanza
        options = [f"--stanza={stanza}"] if stanza else []
        options += [] if words[0] == "stop" else [IO_TIMEOUT]
        argv = "pgbackrest", *options, *words
        return run_tool(
            *argv, timeout_s=timeout_s, variables=self.variables, reason=self.reason, into=into
        )

    def reason(self, output: str) -> str:
        """The error in its output, and the warning before it, which may have the cause. The dump of
        an HTTP exchange may have a key, so only its code is kept."""
        messages = re.split(r"\b(?:ERROR: \[\d+\]|WARN): ", output)[-2:]
        texts = (re.split(r"\*\*\*|HINT:", each)[0] for each in reversed(messages))
        words = " ".join((*texts, *re.findall(r"<Code>(\w+)<", output)[:1])).split()
        return self._masked(" ".join(words))[:ERROR_LENGTH_MAX]

    def _masked(self, text: str) -> str:
        return text.replace(self._repository.key, "KEY") if self._repository.key else text

    def _list(self, path: str, *options: str, timeout_s: float = TIMEOUT_S) -> list[str]:
        return self.run("repo-ls", path, *options, stanza="", timeout_s=timeout_s).split()

    def stanzas(self) -> list[str]:
        """Those of all databases."""
        if shutil.which("pgbackrest") is None:
            raise LocalError("it lacks a package: apt-get install pgbackrest")
        return [x for x in self._list("backup", timeout_s=CONTACT_TIMEOUT_S) if a.database_of(x)]

    def own_stanzas(self) -> list[str]:
        """Those of all generations of this database."""
        return [x for x in self.stanzas() if a.database_of(x) == self._place.name]

    def check_version(self) -> None:
        found = re.findall(r"\d+", run_tool("pgbackrest", "version"))
        if tuple(map(int, found[:2])) < VERSION_MIN:
            raise LocalError("it needs pgBackRest {}.{} or later".format(*VERSION_MIN))

    def info(self, stanza: str, *options: str) -> dict[str, Any]:
        """This command reports errors in its output, with random bytes for a wrong passphrase."""
        output = self.run("info", "--output=json", *options, stanza=stanza)
        detail = ""
        with contextlib.suppress(msgspec.DecodeError):
            (info,) = msgspec.json.decode(output, type=list[dict[str, Any]])
            if info["db"]:
                return info
            if (message := info["repo"][0]["status"]["message"]).isascii():
                detail = f": {self.reason(message)}"
        raise LocalError(f"the archive {stanza} has another passphrase, or is damaged{detail}")

    def databases_in(self, stanza: str, label: str, names: Sequence[str]) -> list[str]:
        """Those of these names that a backup has."""
        (backup,) = self.info(stanza, f"--set={label}")["backup"]
        return [each["name"] for each in backup["database-ref"] if each["name"] in names]

    def inventory(self, stanza: str) -> c.Inventory:
        """The backups are read after the WAL, so an expiry meanwhile does not look like a gap."""
        found = map(
            _FILE.search, self._list(f"archive/{stanza}", "--recurse", timeout_s=BULK_TIMEOUT_S)
        )
        self._paths[stanza] = {each[1] or each[2]: each.string for each in found if each}
        files = frozenset(self._paths[stanza])
        info = self.info(stanza)
        labels = set(self._list(f"backup/{stanza}"))
        online = (each for each in info["backup"] if each["archive"]["start"])
        whole = (x for x in online if labels >= {x["label"], *(x["reference"] or ())})
        return c.Inventory(
            stanza=stanza,
            version=int(info["db"][-1]["version"]),
            backups=tuple(map(_backup_of, whole)),
            files=files,
            history=self._history(stanza, files),
        )

    def readable(self, stanzas: Sequence[str], report: Callable[[str], None]) -> list[c.Inventory]:
        """A damaged stanza must not keep the others from their use."""
        inventories = []
        for stanza in stanzas:
            try:
                inventories.append(self.inventory(stanza))
            except LocalError as error:
                report(str(error))
        return inventories

    def _fetch(self, stanza: str, name: str, target: Path) -> None:
        """`archive-get` would refuse the WAL of another server than the one that runs here."""
        if (path := self._paths[stanza].get(name)) is None:
            raise LocalError(f"the repository lacks {name}")
        with target.open("wb") as file:
            self.run("repo-get", f"archive/{stanza}/{path}", stanza="", into=file)
        try:
            if path.endswith(".gz"):
                target.write_bytes(gzip.decompress(target.read_bytes()))
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise LocalError(f"{name} is damaged in the repository: {error}") from error

    def _history(self, stanza: str, files: frozenset[str]) -> c.History:
        if not (name := max((x for x in files if x.endswith(".history")), default="")):
            return c.History()
        with self._temporary() as directory:
            self._fetch(stanza, name, directory / name)
            try:
                return c.History.parse(int(name[:8], 16), (directory / name).read_text())
            except (ValueError, IndexError) as error:
                raise LocalError(f"{name} is damaged in the repository") from error

    @contextlib.contextmanager
    def _temporary(self) -> Iterator[Path]:
        self.temporary.mkdir(exist_ok=True)
        try:
            yield self.temporary
        finally:
            shutil.rmtree(self.temporary)

    def last_commit(self, chain: c.Chain) -> float:
        """See `coverage.LastCommit`. A file's own time would only say when it was archived."""
        key = chain.inventory.stanza, chain.last
        if key not in self._last_commits:
            if len(self._last_commits) >= LAST_COMMITS_MAX:
                self._last_commits.clear()
            found = filter(None, (self.commits_in(chain, x) for x in chain.segments_backwards()))
            self._last_commits[key] = max((wall for _, wall in next(found, ())), default=0.0)
        return self._last_commits[key]

    def commits_in(self, chain: c.Chain, number: int) -> c.Commits:
        """A record may continue in the next segment, which pg_waldump expects on the same timeline.
        This server's own copies help while the repository is down."""
        stanza = chain.inventory.stanza
        names = [
            chain.inventory.history.name_of(x) for x in (number, number + 1) if x <= chain.last
        ]
        with self._temporary() as directory:
            paths = [directory / (names[0][:8] + name[8:]) for name in names]
            for name, path in zip(names, paths, strict=True):
                local = self._place.data / "pg_wal" / name
                is_own = self.has_own_wal and stanza == self.stanza
                if not (is_own and _copy_if_present(local, path)):
                    self._fetch(stanza, name, path)
            # It ends with an error unless a record ends with the last segment.
            dump = subprocess.run(  # noqa: S603 (PostgreSQL's own tool)
                ("pg_waldump", "--rmgr=Transaction", *paths),  # noqa: S607 (the worker sets PATH)
                capture_output=True,
                env=os.environ | {"TZ": "UTC", "LC_ALL": "C"},
                check=False,
            )
        if dump.returncode not in (0, 1):
            raise LocalError(f"pg_waldump has ended with {dump.returncode}")
        commits = (
            (int(high, 16) << 32 | int(low, 16), datetime.fromisoformat(f"{wall}Z").timestamp())
            for high, low, wall in _COMMIT.findall(dump.stdout.decode(errors="replace"))
        )
        return [each for each in commits if each[0] // c.SEGMENT_BYTES == number]

    def repair(self, head: c.Head) -> tuple[c.Coverage, bool]:
        """On a primary: push what the repository lacks and this server still has. Returns the
        coverage afterwards, and whether any segment was pushed."""
        wal = self._place.data / "pg_wal"
        inventory = self.inventory(self.stanza)
        if histories := [x for x in sorted(wal.glob("*.history")) if x.name not in inventory.files]:
            for path in histories:
                self.run("archive-push", path)
            inventory = self.inventory(self.stanza)
        segments = [each for each in c.cover(inventory, head).missing if (wal / each).exists()]
        for each in segments:
            self.run("archive-push", wal / each)
        repaired = msgspec.structs.replace(inventory, files=inventory.files.union(segments))
        return c.cover(repaired, head), bool(segments)

    def delete(self, stanza: str) -> None:
        self.run("stop", stanza=stanza)
        self.run("stanza-delete", "--force", stanza=stanza, timeout_s=BULK_TIMEOUT_S)


def _copy_if_present(segment: Path, target: Path) -> bool:
    """PostgreSQL renames a segment before it reuses it."""
    with contextlib.suppress(FileNotFoundError):
        shutil.copyfile(segment, target)
    return segment.exists()


def _backup_of(row: dict[str, Any]) -> c.Backup:
    notes = c.Notes()
    with contextlib.suppress(msgspec.DecodeError):  # a backup that was taken by hand has none
        notes = msgspec.json.decode((row.get("annotation") or {}).get(NOTES, ""), type=c.Notes)
    return c.Backup(
        label=row["label"],
        is_full=row["type"] == "full",
        began=row["timestamp"]["start"],
        ended=row["timestamp"]["stop"] + 1,  # pgBackRest rounds down
        first=row["archive"]["start"],
        last=row["archive"]["stop"],
        size_bytes=row["info"]["size"],
        has_damaged_pages=bool(row.get("error")),
        notes=notes,
    )
