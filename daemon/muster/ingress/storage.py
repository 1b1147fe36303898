"""Reads, writes and repairs Caddy's storage.

Caddy 2.6 overwrites its files in place, so a full disk, a power cut or a snapshot may leave half of
one. It replaces a missing file, but never a damaged one. So such files are renamed to `*.damaged`.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from muster_protocol.programs.fronts import Certificate

AUTHORITY: Final = "pki/authorities/local"
CERTIFICATES: Final = "certificates"
"""It has a folder for each CA, with a folder for each name."""


def read_certificate(folder: Path) -> Certificate | None:
    """None if its files are damaged, or if Caddy is writing them. Errors: OSError."""
    ends = ".crt", ".key", ".json"
    files = {end: (folder / (folder.name + end)).read_bytes() for end in ends}
    chain, key, metadata = files.values()
    if not _fit_together(files):
        return None
    return Certificate(authority=folder.parent.name, chain=chain, key=key, metadata=metadata)


def write_certificate(folder: Path, certificate: Certificate) -> None:
    """Errors: OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    files = {".json": certificate.metadata, ".key": certificate.key, ".crt": certificate.chain}
    for end, content in files.items():
        write_file(folder / (folder.name + end), content)


def write_file(path: Path, content: bytes) -> None:
    """Neither Caddy nor a repair sees half of the file. Errors: OSError."""
    partial = path.with_suffix(".new")
    partial.touch(mode=0o600)
    partial.write_bytes(content)
    partial.rename(path)


def repair_all(storage: Path) -> None:
    """Call this before Caddy starts. Errors: OSError."""
    if (locks := storage / "locks").exists():
        shutil.rmtree(locks)
    if _repair(storage.glob(f"{AUTHORITY}/root.*"), count=2):  # all that it has signed is useless
        _set_aside([*storage.glob(f"{AUTHORITY}/*"), *storage.glob("certificates/local/*/*")])
    _repair(storage.glob(f"{AUTHORITY}/intermediate.*"), count=2)
    repair_name(storage, "*")


def repair_name(storage: Path, name: str) -> None:
    """Repair the certificate of this name, and the ACME accounts. Errors: OSError."""
    for folder in (*storage.glob(f"certificates/*/{name}"), *storage.glob("acme/*/users/*")):
        _repair(folder.glob("*"))


def _repair(paths: Iterable[Path], *, count: int = 0) -> bool:
    """Set files aside that belong together, if one is damaged, or if there are fewer than `count`.
    Returns whether it did."""
    files = {path.suffix: path for path in paths if path.suffix != ".damaged"}
    contents = {end: path.read_bytes() for end, path in files.items() if end != ".new"}
    is_damaged = 0 < len(files) < count or not _fit_together(contents)
    if is_damaged:
        _set_aside(files.values())
    return is_damaged


def _fit_together(files: dict[str, bytes]) -> bool:
    keys: list[object] = []
    try:
        if ".json" in files:
            json.loads(files[".json"])
        if ".crt" in files:
            keys.append(x509.load_pem_x509_certificates(files[".crt"])[0].public_key())
        if ".key" in files:
            keys.append(load_pem_private_key(files[".key"], None).public_key())
    except ValueError:
        return False
    return keys[:1] == keys[-1:]


def _set_aside(files: Iterable[Path]) -> None:
    for path in files:
        if path.suffix != ".damaged":
            path.rename(f"{path}.damaged")
            sys.stderr.write(f"muster-ingress: {path} cannot be used, and will be replaced\n")


def written_ns(storage: Path, authority: str, name: str) -> int:
    """When Caddy last wrote this certificate. All are polled each second, and building a `Path`
    takes longer than the system call. Errors: OSError."""
    return os.stat(f"{storage}/{CERTIFICATES}/{authority}/{name}/{name}.crt").st_mtime_ns  # noqa: PTH116 (see above)
