"""Sign files with the maintainer's GPG key. gpg's agent asks for a passphrase, if there is one."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from building import BuildError, run


class Key(NamedTuple):
    """A secret key in gpg's keyring. Errors of all methods: BuildError."""

    fingerprint: str

    def export(self, target: Path) -> None:
        """Write the public key."""
        options = ("--armor", "--export-options=export-minimal", "--output", target)
        run("gpg", "--batch", *options, "--export", self.fingerprint)

    def sign_detached(self, file: Path, *, target: Path) -> None:
        self._sign("--detach-sign", file, target)

    def sign_inline(self, file: Path, *, target: Path) -> None:
        self._sign("--clearsign", file, target)

    def _sign(self, mode: str, file: Path, target: Path) -> None:
        options = ("--armor", "--digest-algo=SHA512", f"--local-user={self.fingerprint}")
        run("gpg", "--batch", *options, "--output", target, mode, file)


def find_key(name: str) -> Key:
    """`name`: a fingerprint, or a part of a user id. Errors: BuildError unless exactly one such key
    can sign."""
    command = ["gpg", "--batch", "--with-colons", "--list-secret-keys", "--", name]
    listed = subprocess.run(command, capture_output=True, text=True, check=False)
    if listed.returncode:
        reason = listed.stderr.strip().rpartition("\n")[2]
        raise BuildError(f"found no secret key {name} ({reason})")
    # Field 12 has an S if the key or a subkey can sign today: see doc/DETAILS of GnuPG.
    keys = re.findall(
        r"^sec:(?:[^:]*:){10}(\w*):.*?^fpr:+(\w+)", listed.stdout, re.MULTILINE | re.DOTALL
    )
    usable = [fingerprint for capabilities, fingerprint in keys if "S" in capabilities]
    if not usable:
        raise BuildError(f"the key {name} has expired, is revoked, or is not for signing")
    if len(usable) > 1:
        raise BuildError(f"{len(usable)} keys match {name}: name one of {', '.join(usable)}")
    if _is_bound_by_sha1(usable[0]):
        raise BuildError(f"the key {name} is self-signed with SHA-1, which Debian 13's apt refuses")
    return Key(usable[0])


def _is_bound_by_sha1(fingerprint: str) -> bool:
    """Whether the newest self-signature uses SHA-1. Field 5 is its issuer, 6 its time, and 16 its
    hash algorithm."""
    listed = run("gpg", "--batch", "--with-colons", "--list-sigs", fingerprint)
    rows = [line.split(":") for line in listed.splitlines() if line.startswith("sig:")]
    own = [row for row in rows if fingerprint.endswith(row[4])]
    return bool(own) and max(own, key=lambda row: int(row[5]))[15] == "2"
