"""The ingress on every host consists of up to three programs.

    ingress           the *issuer*: it keeps the volume, orders all certificates, and publishes them
    ingress-front     a *front* on each host: it serves all routes with the published certificates
    ingress-address   the floating addresses, on a host whose front answers its health path

The published certificates are secret files of the fronts, so they are sealed, follow a rotation of
the cluster's secret, and go with that program.
"""

from __future__ import annotations

import hashlib
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from muster_protocol.errors import UsageError
from muster_protocol.programs import ingress
from muster_protocol.programs.records import Allocation, Program, Record, Task, secret_key

INDEX: Final = secret_key(ingress.FRONT, ".published")
CERTIFICATES: Final = secret_key(ingress.FRONT, ".certificate-")
"""The key of the `Index`, and the prefix of each `Certificate`, which its name follows."""

FRONT_CHECK: Final = "muster-ingress-serves"
"""The worker carries out this `where` command itself."""

CERTIFICATES_PER_REQUEST: Final = 25

REQUESTS_TIMEOUT_S: Final = 30.0
"""After `Settings.drain_s`, a front that stops gives its running requests so long. The floating
address waits as long before it moves."""

LAST_REQUESTS_TIMEOUT_S: Final = 5.0
"""Requests that began during that wait get so much longer, while new connections wait."""

HANDOVER_VARIABLE: Final = "MUSTER_INGRESS_HANDOVER"
"""The worker sets it to a file that exists while the floating address is about to move."""

FileName = Annotated[str, msgspec.Meta(pattern=r"^\w[\w@.-]*\Z")]


class Certificate(Record, frozen=True, kw_only=True):
    """The three files that Caddy stores for a name, in the folder of this `authority`."""

    authority: FileName
    chain: bytes
    key: bytes
    metadata: bytes

    @property
    def digest(self) -> str:
        return hashlib.sha256(self.chain).hexdigest()[:16]


class Index(Record, frozen=True, kw_only=True):
    """The `digests` of the published certificates, by name. With the `thumbprint` of the ACME
    account, each front answers the CA's challenges."""

    thumbprint: Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9_-]*\Z")] = ""
    digests: dict[FileName, str] = msgspec.field(default_factory=dict)


def declarations(single: Program) -> dict[str, Program]:
    """The programs that take the place of this `ingress.declaration`."""
    task = replace(single.task, address="", second_address="")
    settings = ingress.settings_of(task)
    stop_s = settings.drain_s + REQUESTS_TIMEOUT_S + task.stop_within_s
    front = replace(task, data="", stop_within_s=stop_s)
    issuer = replace(task, may=ingress.ISSUER_GRANTS, health=None)
    programs = {
        ingress.FRONT: Program(
            task=front, everywhere=True, on=single.on, ports=single.ports, on_failure="pause"
        ),
        ingress.NAME: replace(single, task=issuer, ports={}),
    }
    if address := single.task.address:
        where = ("/bin/sh", "-c", f"{FRONT_CHECK} {settings.health_url}")
        second = single.task.second_address
        task = Task(address=address, second_address=second, user=task.user, where=where)
        programs[ingress.ADDRESS] = Program(task=task, on=single.on)
    return programs


def check_no_conversion(before: Program, after: Program) -> None:
    """Errors: UsageError if this would leave an issuer without fronts, which serves nothing, or
    fronts without an issuer, whose certificates expire."""
    if ingress.is_issuer(before.task) != ingress.is_issuer(after.task):
        change = "adds" if ingress.is_issuer(after.task) else "drops"
        advice = "only muster ingress enable --replace converts all its programs"
        raise UsageError(f"that version of the ingress {change} --everywhere: {advice}")


def followed_url(task: Task) -> str:
    """The health path that the address of the fronts follows; "" for any other task."""
    command, _, url = task.where[-1].partition(" ") if task.where else ("", "", "")
    return url if command == FRONT_CHECK else ""


def stop_timeout_s(task: Task) -> float:
    """How long an instance of any task may take to stop."""
    handover_s = REQUESTS_TIMEOUT_S + LAST_REQUESTS_TIMEOUT_S if followed_url(task) else 0.0
    return task.stop_within_s + handover_s


def is_part(task: Task) -> bool:
    """Whether it is the ingress, or one of its three programs."""
    return ingress.is_ingress(task) or bool(followed_url(task))


def companions(name: str) -> tuple[str, ...]:
    """The programs that stop, start and go with this one, if they exist and `is_part` holds."""
    return (ingress.ADDRESS, ingress.FRONT) if name == ingress.NAME else ()


def serves_routes(name: str, allocation: Allocation) -> bool:
    """Whether this instance may send requests to backends. It may outlive its declaration."""
    if name == ingress.FRONT:
        return allocation.may == ingress.GRANTS
    return name == ingress.NAME and allocation.may != ingress.ISSUER_GRANTS
