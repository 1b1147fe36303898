"""The declaration of the ingress, and what it reports about its certificates.

The ingress is an ordinary program. Its settings are a configuration file, the user's own
certificates are secrets, and Caddy's storage is its volume. So failover, history, export and
backups need no rules of their own. `fronts` has the programs of the ingress on every host.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Annotated, Final

import msgspec

from muster_protocol.base.wire.framing import Decoder
from muster_protocol.errors import UsageError
from muster_protocol.programs.access_log import Limits
from muster_protocol.programs.records import (
    INGRESS_COMMAND,
    ConfigFile,
    DataRules,
    Health,
    PortNumber,
    Program,
    Record,
    Task,
    Wall,
)
from muster_protocol.programs.rules.broken import broken_if, first_broken, first_reason
from muster_protocol.programs.rules.routes import why_no_host_name
from muster_protocol.programs.workloads import Ingress, workload_of
from muster_protocol.types import MAIL_ADDRESS, Address

NAME: Final = "ingress"
FRONT: Final = "ingress-front"
ADDRESS: Final = "ingress-address"
USER: Final = "muster-ingress"
VOLUME: Final = "/var/lib/muster-ingress"
SETTINGS_FILE: Final = "ingress.json"
ACME_ROOT_FILE: Final = "acme-root.pem"

GRANTS: Final = (f"use:{NAME}",)
ISSUER_GRANTS: Final = (*GRANTS, f"use:{FRONT}")
"""An allocation keeps its grants, so they also identify an issuer of an earlier version."""

ISSUER_ARGUMENT: Final = "--issuer"
"""The worker adds it to the command of the issuer."""

CLUSTER_ADDRESS: Final = "cluster"
"""As `Settings.listen` of a front: the address that its host has in the cluster."""

LISTEN_VARIABLE: Final = "MUSTER_INGRESS_LISTEN"
"""The worker sets it to that address."""

SECOND_LISTEN_VARIABLE: Final = "MUSTER_INGRESS_SECOND_LISTEN"
"""The worker sets it to the IP of `Task.second_address`, on which the ingress listens, too."""

HEALTH_PATH: Final = "/.well-known/muster-ingress"
"""On the HTTP port. HAProxy answers it through Caddy, so the check fails if either hangs."""

HEADER_BYTES_MAX: Final = 64 * 1024
HEADERS_MAX: Final = 256
"""Each open request takes two buffers of this size. Browsers send far less."""

REPORT: Final = "\0ingress"
"""The key of the newest `IngressReport` in the store. A front appends a slash and its node."""

REPLICATION: Final = DataRules(every_s=5.0, copies=2, max_loss_s=86_400.0)
"""A volume without changes is not frozen, so a short interval costs little. An old replica is
better than no ingress, since a missing certificate can be ordered again."""


class Settings(Record, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of `muster ingress enable`."""

    listen: str
    http_port: PortNumber = 80
    https_port: PortNumber = 443
    acme: str = ""
    """The URL of an ACME directory. "": Let's Encrypt."""
    email: str = ""
    internal: tuple[str, ...] = ()
    """Caddy's own CA signs for these: a name, `*.DOMAIN` or `*`."""
    wait_s: Annotated[float, msgspec.Meta(ge=1, le=3_600)] = 120.0
    """How long a request waits for a backend."""
    drain_s: Annotated[float, msgspec.Meta(ge=1, le=300)] = 10.0
    """How long a front that stops fails its health path, before it closes its ports."""
    access_log: Limits | None = None
    """None: no request is logged."""

    @property
    def health_url(self) -> str:
        return f"http://{Address(self.local_address, self.http_port)}{HEALTH_PATH}"

    @property
    def local_address(self) -> str:
        """The address at which its own host reaches the ingress."""
        if self.listen == CLUSTER_ADDRESS:
            return self.listen  # only the worker knows it
        address = ipaddress.ip_address(self.listen)
        if address.is_unspecified:
            return "127.0.0.1" if address.version == 4 else "::1"
        return self.listen


class NameReport(Record, frozen=True, kw_only=True):
    """The ingress's report on one host name. That on a path has only `unreachable`."""

    issued: Wall = 0.0
    expires: Wall = 0.0
    """The validity of the certificate that clients get; 0 if they get none."""
    error: str = ""
    """Why the newest order or renewal has failed."""
    unreachable: str = ""
    """Why none of its backends accepts connections, although they run."""


class IngressReport(Record, frozen=True, kw_only=True):
    """`root`: the certificate of Caddy's own CA, in PEM."""

    names: dict[str, NameReport] = msgspec.field(default_factory=dict)
    root: str = ""


REPORTS: Final[Decoder[IngressReport]] = Decoder(IngressReport)


def is_ingress(task: Task) -> bool:
    return isinstance(workload_of(task), Ingress)


def is_issuer(task: Task) -> bool:
    """Whether it only orders certificates for the fronts."""
    return task.may == ISSUER_GRANTS and is_ingress(task)


def settings_of(task: Task) -> Settings:
    """Errors: UsageError, but not for a stored task."""
    content = next((file.content for file in task.files if file.path == SETTINGS_FILE), b"{}")
    try:
        settings = msgspec.json.decode(content, type=Settings)
    except msgspec.DecodeError as error:
        raise UsageError(f"{SETTINGS_FILE}: {error}") from error
    check_settings(settings)
    return settings


def has_access_log(task: Task) -> bool:
    """False if its settings are invalid, which `check_declaration` reports."""
    try:
        return is_ingress(task) and settings_of(task).access_log is not None
    except UsageError:
        return False


def check_settings(settings: Settings) -> None:
    """Errors: UsageError. Caddy would read a text in braces as a placeholder."""
    try:
        if settings.listen != CLUSTER_ADDRESS:
            ipaddress.ip_address(settings.listen.replace("%", " "))  # a zone may be any text
    except ValueError:
        raise UsageError(f"{settings.listen!r} is no IP address") from None
    domains = (each.removeprefix("*.") for each in settings.internal if each != "*")
    reason = first_broken(
        (settings.http_port == settings.https_port, "HTTP and HTTPS need different ports"),
        (
            settings.acme and not re.fullmatch(r"https://[^\s{}]+", settings.acme),
            f"{settings.acme!r} is no URL such as https://ca.example.org/directory",
        ),
        (
            settings.email and not re.fullmatch(rf"(?!.*[{{}}]){MAIL_ADDRESS}", settings.email),
            f"{settings.email!r} is no e-mail address such as ops@example.org",
        ),
        (
            "*" in settings.internal and (settings.acme or settings.email),
            "with --internal '*', no certificate comes by ACME: leave out --acme and --email",
        ),
        broken_if(first_reason(map(why_no_host_name, domains))),
    )
    if reason:
        raise UsageError(reason)


def check_declaration(name: str, program: Program) -> None:
    """Errors: UsageError if this program is an ingress that cannot work."""
    task = program.task
    is_one = any(map(is_ingress, (task, *task.members)))
    if (program.trusted_proxies or program.tcp_balancers) and not (is_one and name == NAME):
        raise UsageError(f"only the program {NAME} has `trusted-proxy` and `tcp-balancer`")
    if not is_one:
        return
    is_front = name == FRONT and program.everywhere and task.may == GRANTS
    has_volume = name == NAME and task.data and task.may
    is_plain = not (task.members or task.once or task.may_overlap or program.routes)
    if not (is_plain and (is_front or has_volume)):
        raise UsageError("declare the ingress with: muster ingress enable")
    if settings_of(task).listen == CLUSTER_ADDRESS and not (is_front or is_issuer(task)):
        raise UsageError(f"--listen {CLUSTER_ADDRESS} needs --everywhere")


def declaration(
    settings: Settings,
    *,
    address: str,
    user: str,
    volume: str,
    acme_root: bytes,
    on: tuple[str, ...],
    second_address: str = "",
) -> Program:
    """The program of `muster ingress enable`."""
    files = {SETTINGS_FILE: msgspec.json.encode(settings), ACME_ROOT_FILE: acme_root}
    task = Task(
        command=INGRESS_COMMAND,
        user=user,
        directory="/",
        address=address,
        second_address=second_address,
        data=volume,
        may=GRANTS,
        files=tuple(ConfigFile(path=path, content=each) for path, each in files.items() if each),
        health=Health(target=settings.health_url),
    )
    copies = min(REPLICATION.copies, len(set(on)) - 1) if on else REPLICATION.copies
    return Program(
        task=task,
        on=on,
        data=msgspec.structs.replace(REPLICATION, copies=copies),
        ports={"http": settings.http_port, "https": settings.https_port},
        on_failure="pause",  # a version on trial would not get the address on which it listens
    )
