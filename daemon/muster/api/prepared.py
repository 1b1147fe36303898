"""The start step of `muster-api` that needs privileges, and the file that it leaves.

The server may read neither the configuration nor a private key, and may not ask the daemon for a
certificate. This step does all that, and writes one file for the server. The file keeps the last
certificate from the cluster's CA, so that the server also starts without a quorum, or on a full
disk.
"""

from __future__ import annotations

import errno
import os
import pwd
import socket
import ssl
import time
from ipaddress import ip_address
from pathlib import Path
from typing import Final

import msgspec

from muster.base.atomic_files import replacing
from muster.base.config.paths import tokens_socket
from muster.base.config.schema import ApiSection, Config, LogSection
from muster.base.hosts import own_hosts
from muster.base.linux import memfd_create
from muster.base.logs import Logger
from muster.client.blocking import Client
from muster.client.errors import NotQuorate, TimedOut, Unreachable
from muster_protocol.control.access import CertificateResult
from muster_protocol.errors import ConfigError, LocalError, MusterError

PREPARED_FILE: Final = "prepared.json"
AUTHORITY_FILE: Final = "ca.pem"
"""The cluster's CA certificate, for `curl --cacert`. Everybody may read it."""

RELAY_PROTOCOL: Final = "muster/1"
"""The ALPN name of the control protocol."""

NAMES_MAX: Final = 64
"""The number of names that `access.certificate` takes."""

RENEW_TIMEOUT_S: Final = 3.0
"""How long to wait for a new certificate if the last one can serve."""

FIRST_TIMEOUT_S: Final = 30.0
"""How long to wait for the first certificate. Daemons that start together need a few seconds."""

RETRY_INTERVAL_S: Final = 0.2


class Prepared(msgspec.Struct, frozen=True, kw_only=True):
    """All that the server needs. `socket`: the daemon's tokens socket. `issued`: from the cluster's
    CA. `pem`: the certificate and the key in use, which may be the operator's own."""

    api: ApiSection
    log: LogSection
    socket: str
    issued: CertificateResult
    pem: str

    def __repr__(self) -> str:
        return "Prepared()"


def prepare(config: Config, directory: Path, *, user: str, logger: Logger) -> Prepared:
    """Renew the certificate, and write the files. Blocks. `user` may read them, besides this
    process's own. Errors: LocalError; the last files stay then."""
    try:
        group = pwd.getpwnam(user).pw_gid if user else None
    except KeyError as error:
        raise ConfigError(f"there is no user {user!r}") from error
    own = _own_pem(config.api)
    try:
        last = read_prepared(directory)
    except LocalError:
        last = None
    issued = _renewed(config, last.issued if last else None, logger)
    prepared = Prepared(
        api=config.api,
        log=config.log,
        socket=tokens_socket(config.control.socket),
        issued=issued,
        pem=own or f"{issued.certificate}\n{issued.key}",
    )
    try:
        if not directory.exists():
            directory.mkdir(parents=True)
            directory.chmod(0o755)  # whatever the umask is
        with replacing(directory / AUTHORITY_FILE, mode=0o644) as file:
            file.write(issued.authority.encode())
        mode = 0o600 if group is None else 0o640
        owner = None if group is None else (-1, group)
        with replacing(directory / PREPARED_FILE, mode=mode, owner=owner) as file:
            file.write(msgspec.json.encode(prepared))
    except OSError as error:
        reason = f"cannot write to {directory}: {error.strerror}"
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        if not (is_full and last and _is_only_renewed(last, prepared)):
            raise LocalError(reason) from error
        logger.warning("api.certificate.not-renewed", why=reason)
        return last
    return prepared


def read_prepared(directory: Path) -> Prepared:
    """Errors: LocalError."""
    path = directory / PREPARED_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=Prepared)
    except OSError as error:
        raise LocalError(f"{path}: {error.strerror}; --prepare-for writes it") from error
    except msgspec.DecodeError as error:
        raise LocalError(f"{path} is damaged; --prepare-for writes it again") from error


def tls_context(pem: str) -> ssl.SSLContext:
    """The server's side of TLS 1.2 and 1.3. Errors: SSLError, also if the key has a password."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.set_ciphers("ECDHE+AESGCM:ECDHE+CHACHA20")
    context.set_alpn_protocols([RELAY_PROTOCOL, "http/1.1"])
    with os.fdopen(memfd_create("certificate"), "w") as file:  # `ssl` reads keys only from files
        file.write(pem)
        file.flush()
        context.load_cert_chain(f"/proc/self/fd/{file.fileno()}", password="")
    return context


def _own_pem(api: ApiSection) -> str:
    """The operator's certificate and key, or "" if there are none. Errors: ConfigError."""
    if not api.certificate:
        return ""
    try:
        paths = (Path(api.certificate), Path(api.key))
        pem = "\n".join(path.read_text(encoding="ascii", errors="ignore") for path in paths)
        tls_context(pem)
    except ssl.SSLError as error:
        what = f"{api.certificate} and {api.key} are not a certificate and its key"
        raise ConfigError(f"[api]: {what}, in PEM and without a password") from error
    except OSError as error:
        raise ConfigError(f"[api]: {error.filename}: {error.strerror}") from error
    return pem


def _is_only_renewed(last: Prepared, new: Prepared) -> bool:
    """Whether they differ in nothing but a certificate from the cluster's CA."""
    pem = new.pem if new.api.certificate else last.pem
    has_same_settings = msgspec.structs.replace(new, issued=last.issued, pem=pem) == last
    return has_same_settings and new.issued.authority == last.issued.authority


def _renewed(config: Config, last: CertificateResult | None, logger: Logger) -> CertificateResult:
    """A new certificate, or else the last one. Errors: LocalError if there is neither."""
    try:
        return _issue(config, FIRST_TIMEOUT_S if last is None else RENEW_TIMEOUT_S)
    except MusterError as error:
        if last is None:
            what = "the first start needs a certificate from musterd, and so a quorum"
            raise LocalError(f"{what}: {error}") from error
        logger.warning("api.certificate.not-renewed", why=str(error))
        return last


def _issue(config: Config, timeout_s: float) -> CertificateResult:
    """Ask the daemon, which may still be starting. Errors: MusterError."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            with Client(
                config.control.socket, timeout_s=RENEW_TIMEOUT_S, name="muster-api", token=""
            ) as client:
                return client.admin.issue_certificate(_names(config))
        except (Unreachable, NotQuorate, TimedOut):
            if time.monotonic() >= deadline:
                raise
        time.sleep(RETRY_INTERVAL_S)  # waits for another process, outside the event loop


def _names(config: Config) -> list[str]:
    """The names and addresses under which clients may reach this host."""
    addresses = [config.api.bind]
    if not config.api.bind or ip_address(config.api.bind).is_unspecified:
        addresses = [own.host for family in ("IPv4", "IPv6") for own in own_hosts(family)]
    names = [*config.api.names, config.node.name, socket.gethostname(), "localhost", *addresses]
    return list(dict.fromkeys(names))[:NAMES_MAX]
