"""Joins the services of a project into one group, and checks it as `muster apply` would."""

from __future__ import annotations

import json
import posixpath
import re
import shlex
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from muster.compose import values
from muster.compose.builds import Build
from muster.compose.extension import EXTENSION, extend, keep_stored_secrets, options_of
from muster.compose.folders import Deployed
from muster.compose.member_rules import set_rules
from muster.compose.order import in_start_order
from muster.compose.project import Project
from muster.compose.replicas import check_replicas, counts_of
from muster.compose.report import Report
from muster.compose.secret_files import place_secrets
from muster.compose.services import Service, image_name
from muster.compose.storage import Storage
from muster.scheduler.commands.declaring import declared, from_table
from muster_protocol.errors import UsageError
from muster_protocol.programs.declare import DECLARATION_BYTES_MAX, completed
from muster_protocol.programs.ports import published
from muster_protocol.programs.records import Program
from muster_protocol.programs.rules.stricter import check_no_new_fault

if TYPE_CHECKING:
    from muster.control.cli.context import Context

SERVICES_MAX: Final = 100
"""The order compares all pairs. The largest real projects have some 50."""

MEMBER_COST: Final = 256
"""A stored member has at most so many bytes more than its table as JSON."""

MOUNT_COST: Final = 32
"""A stored mount has at most so many bytes more than its paths."""

UNREAD_IMAGE: Final = (("id", "0" * 64), ("architecture", "unknown"), ("layers", ""))
"""Stands for a pushed image, so that a project is checked before it is built."""


class Stack(msgspec.Struct, frozen=True):
    """`table`: as `muster apply` reads it. `commands`: those that bring the existing data.
    `builds`: by the names of their images. `to_copy`: as in `Storage`. `pullable`: the services
    that name an `image`."""

    name: str
    table: dict[str, Any]
    program: Program
    commands: list[str]
    builds: dict[str, Build] = {}
    to_copy: dict[str, tuple[str, str, bool]] = {}
    pullable: tuple[str, ...] = ()


def stack_of(
    project: Project,
    context: Context,
    report: Report,
    *,
    name: str,
    data: str | None,
    profiles: Sequence[str],
    builds: bool = False,
    deployed: Callable[[], Deployed] = Deployed,
) -> Stack:
    """`data` overrides that of `x-muster`. `builds`: the command can build and push images.
    `deployed` asks the cluster, which a wrong file does not need. Errors: UsageError with all
    refusals; TooLarge."""
    if not project.name:
        raise UsageError("the project has no name with a-z or 0-9: set `name` in the file")
    options: dict[str, Any] = {}
    with report.at(EXTENSION):
        given = dict(project.extension)
        profiles = [*profiles, *values.texts(given.pop("profiles", None))]
        options = options_of(given)
        written = values.text(options.pop("data", None) or "")
        data = data or written
    data = posixpath.normpath(data or f"/srv/{name}")
    enabled = _enabled(project, profiles, report)
    services = [Service(each, project, report, builds=builds) for each in enabled]
    built = _share_builds(services, report)
    _check_dependencies(services, project, report)
    _check_networks(services, project, report)
    _set_aliases(services, report)
    counts = counts_of(services, options.get("replicas"))
    services = in_start_order(services, report, has_replicas=max(counts.values(), default=1) > 1)
    _name_ports(services)
    secret_bytes = sum(place_secrets(service, project, report) for service in services)
    cluster = Deployed() if report.is_refused else deployed()
    set_rules(services, report, is_old=cluster.is_old)
    storage = Storage(project, data, report, cluster)
    storage.place(services, file_bytes_max=_free_bytes(services, data) - secret_bytes)
    for service in services:
        with report.at(f"{service.name}: {EXTENSION}"):
            extend(service.table, service.options)
        _check_member(service, project, context, report)
    check_replicas(services, counts, report, has_default="replicas" in options)
    if "data" in project.extension and not storage.is_used:
        report.refuse(EXTENSION, "`data` has no effect: no service has a volume")
    report.end_if_refused()
    table: dict[str, Any] = {"data": data} if storage.is_used else {}
    if any(service.networks for service in services):
        table["network"] = "private"
    extend(table, options)
    table["members"] = [service.table for service in services]
    keep_stored_secrets(table)
    commands = [f"{storage.compose} stop"]
    if storage.is_used:
        commands += [f"mkdir -p {shlex.quote(data)}", *storage.commands]
    program = _program(name, table, project, context)
    pullable = tuple(each for each in enabled if project.model["services"][each].get("image"))
    return Stack(name, table, program, commands, built, storage.to_copy, pullable)


def _share_builds(services: list[Service], report: Report) -> dict[str, Build]:
    """The builds by image. A service that only names the image of another's build gets it, too."""
    built: dict[str, Build] = {}
    for service in services:
        image = service.table["image"]
        if service.build and built.setdefault(image, service.build) != service.build:
            report.refuse(f"{service.name}: build", f"another service builds {image} differently")
    names = {image_name(image).removesuffix(":latest"): image for image in built}
    for service in services:
        image = names.get(image_name(service.table["image"]).removesuffix(":latest"))
        if image and not service.build and service.options.get("push", True):
            service.table |= {"image": image, "push": True}
    return built


def _enabled(project: Project, profiles: Sequence[str], report: Report) -> list[str]:
    """The services that `docker compose up` would start. Errors: UsageError."""
    services = project.model["services"]
    if len(services) > SERVICES_MAX:
        raise UsageError(f"a group has at most {SERVICES_MAX} services, not {len(services)}")
    active = profiles or project.variables.get("COMPOSE_PROFILES", "").replace(" ", "").split(",")
    enabled = []
    known = {"*"}
    for name, service in services.items():
        with report.at(f"{name}: profiles"):
            own = values.texts(service.get("profiles"))
            known.update(own)
            if not own or "*" in active or not set(own).isdisjoint(active):
                enabled.append(name)
            else:
                report.note(f"left out by `profiles`: add --profile {own[0]} to run it", name)
    for profile in profiles:
        if profile not in known:
            report.refuse(f"--profile {profile}", "no service has it")
    if not enabled:
        report.refuse(project.files[0], "it has no services, or only some with `profiles`")
    return enabled


def _check_dependencies(services: list[Service], project: Project, report: Report) -> None:
    names = {service.name for service in services}
    for service in services:
        for name in [name for name in service.needs if name not in names]:
            del service.needs[name]
            if name not in project.model["services"]:
                report.refuse(f"{service.name}: depends_on", f"there is no service {name}")
            elif name not in service.optional_needs:
                report.refuse(f"{service.name}: depends_on", f"{name} needs its --profile")


def _check_networks(services: list[Service], project: Project, report: Report) -> None:
    networks = {"default": {}, **project.model["networks"]}
    ignored = ("ipam", "enable_ipv4", "enable_ipv6", "driver_opts", "attachable")
    for service in services:
        for name in service.networks:
            with report.at(f"{service.name}: networks: {name}"):
                if name not in networks:
                    raise UsageError("it is not among the top-level networks")
                given = values.fields(
                    networks[name], ("name", "labels", "driver", "external", "internal", *ignored)
                )
                if values.is_set(given.get("external")):
                    raise UsageError("it is external, but only members are in a group's network")
                if given.get("driver", "bridge") != "bridge":
                    raise UsageError("the network of a group is a bridge")
                if values.is_set(given.get("internal")):
                    service.internal_networks.append(name)
                for key in [key for key in ignored if values.is_set(given.get(key))]:
                    what = "the group has a plain IPv4 network"
                    report.note(f"`networks`: `{key}` of {name} is ignored: {what}")
    used = sorted({name for service in services for name in service.networks})
    if len(used) > 1:
        report.ask(f"`networks`: {', '.join(used)} are one now: each member reaches all others")


def _set_aliases(services: list[Service], report: Report) -> None:
    """Docker's DNS also knows a container by its hostname."""
    by_name = {service.name: service for service in services}
    for name, alias in [link for service in services for link in service.links]:
        if name in by_name:
            by_name[name].aliases.append(alias)
    owners = {service.name.lower(): service.name for service in services}
    connected = [service for service in services if service.networks]
    for service in connected:
        for alias in filter(None, service.aliases):
            if alias.lower() not in owners:
                service.table.setdefault("alias", []).append(alias)
            if (owner := owners.setdefault(alias.lower(), service.name)) != service.name:
                report.refuse(f"{service.name}: aliases", f"{alias} is also a name of {owner}")
    for service in connected:
        hostname = service.table.get("hostname", service.name)
        if hostname.lower() not in owners:
            service.table.setdefault("alias", []).append(hostname)
        if (owner := owners.setdefault(hostname.lower(), service.name)) != service.name:
            report.note(f"`hostname`: in DNS, {hostname} is only {owner}", service.name)


def _name_ports(services: list[Service]) -> None:
    taken: dict[str, int] = {}
    for service in services:
        for text in service.ports:
            port = published(text)
            assert port is not None  # `ports_of` has checked it
            name = f"{port.protocol}-{port.outside[0]}"
            taken[name] = taken.get(name, 0) + 1
            name += f"-{taken[name]}" if taken[name] > 1 else ""
            service.table.setdefault("port", {})[name] = text


def _free_bytes(services: list[Service], data: str) -> int:
    """The bytes that are left for files, or fewer. Errors: UsageError if it is far too large,
    because checking that would take long."""
    used = sum(
        MEMBER_COST + len(json.dumps(each.table, ensure_ascii=False).encode(errors="replace"))
        for each in services
    )
    for service in services:
        used += sum(MOUNT_COST + len(data + each.source + each.target) for each in service.mounts)
    if used > 4 * DECLARATION_BYTES_MAX:
        raise UsageError(f"it has some {used} bytes, and {DECLARATION_BYTES_MAX} fit into a group")
    return DECLARATION_BYTES_MAX - used


def _check_member(service: Service, project: Project, context: Context, report: Report) -> None:
    """By itself, so that the refusal names the service. `stack_of` then checks the whole group."""
    of_the_group = ("once", "migration", "await-health", "file", "inline-file", "artifact")
    left_out = (*of_the_group, "permissions", "restart-with")
    table = {key: value for key, value in service.table.items() if key not in left_out}
    table["image"] = table["image"] or "refused"
    try:
        from_table({"members": [service.table | table]})
        if service.options.get("cron"):  # a group does not consist of jobs alone
            return
        group = {"network": "private", "members": [table]}
        check_no_new_fault(_program("member", group, project, context))
    except UsageError as error:
        reason = str(error).removeprefix("member 1: ")
        report.refuse(service.name, reason.removeprefix(f"{service.name}: "))


def _program(name: str, table: dict[str, Any], project: Project, context: Context) -> Program:
    """Errors: UsageError if `muster apply` would refuse it. This reads no image."""
    try:
        options = from_table(table)
        for each in (options, *options.members):
            if project.keeps_secrets:
                each.secret, each.secret_variables = [], {}
            each.variables = project.variables
            if any("=" not in text for text in each.secret):
                raise UsageError("secret: name the file of each, as NAME=FILE")
            if each.push and each.image:
                each.push = False
                each.stored_image = UNREAD_IMAGE
        fields = declared(name, options, context, directory=project.directory)
        secrets = fields["secrets"]
        size = sum(map(len, secrets.values()))
        return completed(fields["program"], name=name, files=tuple(sorted(secrets)), size=size)
    except UsageError as error:
        names = [member["name"] for member in table["members"]]
        reason = re.sub(r"^member ([0-9]+)", lambda match: names[int(match[1]) - 1], str(error))
        raise UsageError(reason) from error
