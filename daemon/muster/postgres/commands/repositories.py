"""The options that name a repository. Its secrets come from the environment and from a file."""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from muster.base.atomic_files import replacing
from muster_protocol.base import features
from muster_protocol.control.postgres import RepositoryResult
from muster_protocol.errors import UsageError
from muster_protocol.programs.postgres.archives import S3, Repository

if TYPE_CHECKING:
    import argparse

    from muster.control.cli.context import Context

S3_OPTIONS: Final = ("endpoint", "region", "ca_file")

KEY: Final = "AWS_ACCESS_KEY_ID"
SECRET: Final = "AWS_SECRET_ACCESS_KEY"  # noqa: S105 (the name of a variable)
DEFAULT_REGION: Final = "us-east-1"

PASSPHRASE_BYTES_MAX: Final = 1_024
AUTHORITY_BYTES_MAX: Final = 32 * 1_024
"""Both are stored in one record."""


def stored_repository(context: Context, name: str, command: str) -> RepositoryResult:
    """Errors: MusterError, also unless the caller and the cluster are fit for this command."""
    context.require("postgres.archive")
    if not features.ARCHIVES.in_cluster(version := context.client.admin.upgrade().version):
        raise UsageError(features.ARCHIVES.refusal(version, command))
    result: RepositoryResult = context.client.call("patroni.repository", name=name)
    return result


def refuse_unused(args: argparse.Namespace, names: tuple[str, ...], case: str) -> None:
    """Errors: UsageError if any of these options is given."""
    for name in names:
        if getattr(args, name) not in (None, False):
            raise UsageError(f"--{name.replace('_', '-')} has no effect {case}")


def named_repository(
    args: argparse.Namespace, context: Context, location: str | None, stored: Repository | None
) -> Repository:
    """The repository at `location`, or else the stored one, with the options that are given. Its
    passphrase is the stored one, or "". Errors: UsageError, OSError."""
    if location is None:
        assert stored is not None
        base = stored
    else:
        location = _checked(location)
        is_same = stored is not None and stored.location == location
        fresh = Repository(location=location, passphrase=stored.passphrase if stored else "")
        base = stored if stored and is_same else fresh
    if not base.location.startswith(S3):
        refuse_unused(args, S3_OPTIONS, "for a directory")
        return base
    # The environment may have the keys of anything, so only a named location takes them.
    return _bucket(args, context.environ if location is not None else {}, base)


def _bucket(args: argparse.Namespace, environ: Mapping[str, str], base: Repository) -> Repository:
    key, secret = environ.get(KEY, "").strip(), environ.get(SECRET, "").strip()
    if key and environ.get("AWS_SESSION_TOKEN"):
        raise UsageError("these keys expire, because AWS_SESSION_TOKEN is set: use permanent ones")
    if not (key and secret) and (key or secret or not base.key):
        raise UsageError(f"set {KEY} and {SECRET} to the keys of this bucket")
    endpoint = args.endpoint or base.endpoint or environ.get("AWS_ENDPOINT_URL", "")
    region = args.region or base.region or environ.get("AWS_REGION")
    return replace(
        base,
        key=key or base.key,
        secret=secret or base.secret,
        endpoint=endpoint and _endpoint(endpoint),
        region=region or environ.get("AWS_DEFAULT_REGION") or DEFAULT_REGION,
        authority=base.authority if args.ca_file is None else _authority(args.ca_file),
    )


def _checked(location: str) -> str:
    location = location.rstrip("/")
    path = r"(/(?!\.\.?(/|\Z))[^/\x00-\x1f]+)"
    if not re.fullmatch(rf"{S3}[a-z0-9][\w.-]*{path}*|{path}+", location):
        raise UsageError(f"{location!r} is neither s3://BUCKET/PATH nor an absolute path")
    return location


def _endpoint(url: str) -> str:
    if url.startswith("http://"):
        raise UsageError(f"pgBackRest needs an endpoint with https, not {url}")
    if not (found := re.fullmatch(r"(?:https://)?([\w.-]+(?::\d+)?)/?", url)):
        raise UsageError(f"{url!r} is no endpoint such as https://s3.example.org:9000")
    return found[1]


def _authority(path: str) -> str:
    with open(path, "rb") as file:
        content = file.read(AUTHORITY_BYTES_MAX + 1)
    if len(content) > AUTHORITY_BYTES_MAX or b"-----BEGIN CERTIFICATE-----" not in content:
        raise UsageError(f"{path} must have the certificate of the endpoint's CA alone, as PEM")
    return content.decode("utf-8-sig", errors="replace")


def read_passphrase(path: Path) -> str:
    """Errors: UsageError, OSError."""
    with path.open("rb") as file:
        content = file.read(PASSPHRASE_BYTES_MAX + 1)
    text = content.decode("utf-8-sig", errors="replace").strip()
    is_line = text and text.isprintable() and "\ufffd" not in text
    if not is_line or len(content) > PASSPHRASE_BYTES_MAX:
        raise UsageError(f"{path} must have the passphrase alone, as one line of UTF-8")
    return text


def write_passphrase(path: Path, passphrase: str) -> str:
    """Returns it, or a new one in place of "". Errors: OSError."""
    passphrase = passphrase or secrets.token_urlsafe(32)
    with replacing(Path(os.path.abspath(path))) as file:
        file.write(f"{passphrase}\n".encode())
    return passphrase
