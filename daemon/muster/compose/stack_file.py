"""The text of an imported stack: a head for its reader, and the declaration."""

from __future__ import annotations

import math
import textwrap
import tomllib
from collections.abc import Iterable, Iterator
from typing import Final

from muster.compose.project import Project
from muster.compose.stack import Stack
from muster.scheduler.commands.table_text import entries
from muster_protocol.programs.ports import published
from muster_protocol.programs.records import DataRules
from muster_protocol.programs.rollouts import deadline_s
from muster_protocol.programs.worker_settings import needed_settings
from muster_protocol.text import toml_comment, toml_key

WIDTH: Final = 100

ALWAYS: Final = (
    "a VOLUME of an image is emptied at each restart, unless something is mounted there",
    "Podman's defaults apply: 2048 processes, and no capability NET_RAW, MKNOD or AUDIT_WRITE",
    "DNS knows the members only by their names and aliases, and is not at 127.0.0.11",
)
"""Differences that depend on the images, which an import does not see."""

WEB_PORTS: Final = (80, 3000, 5000, 8000, 8080)
"""A server on one of these ports probably speaks plain HTTP."""

KEY_ORDER: Final = ("name", "image", "entrypoint", "command", "once", "restart", "alias")


def stack_text(stack: Stack, project: Project, notes: list[str]) -> str:
    """The file for `muster apply`."""
    name = toml_key(stack.name)
    lines = [*_head(stack, project, notes), "", f"[{name}]"]
    lines += entries({key: stack.table[key] for key in stack.table if key != "members"})
    lines += _suggestions(stack)
    for member in stack.table["members"]:
        first = {key: member[key] for key in KEY_ORDER if key in member}
        variables = member.get("env", {})
        others = {key: value for key, value in member.items() if key not in ("env", "inline-file")}
        lines += ["", f"[[{name}.members]]", *entries(first | others)]
        lines += _route_hint(member.get("port", {}).values())
        lines += [f"env.{line}" for line in entries(variables)]
        if files := member.get("inline-file"):  # such tables have to come last
            lines += entries({"inline-file": files}, f"{name}.members")
    text = "\n".join(lines) + "\n"
    assert tomllib.loads(text) == {stack.name: stack.table}  # so the text is what was checked
    return text


def _route_hint(ports: Iterable[str]) -> list[str]:
    for port in filter(None, map(published, ports)):
        if port.protocol == "tcp" and (port.inside[0] in WEB_PORTS or port.outside[0] in WEB_PORTS):
            return [
                "# For HTTPS by host name, a route can replace the web port (`muster ingress`):",
                f'# route = ["www.example.org:{port.inside[0]}"]',
                "# All requests then come from the cluster's hosts, so a rule for your own network",
                "# would admit everybody. Use `allow-from`, or read the header X-Forwarded-For.",
            ]
    return []


def _paragraph(text: str, mark: str = "") -> list[str]:
    lines = textwrap.wrap(
        text,
        WIDTH - 2,
        initial_indent=mark,
        subsequent_indent=" " * len(mark),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return [toml_comment(f"# {line}") for line in lines]


def _head(stack: Stack, project: Project, notes: list[str]) -> Iterator[str]:
    yield from _paragraph(f"Imported from {', '.join(project.files)}.")
    yield from _paragraph("It holds all variables in clear text, also passwords: keep it private.")
    task = stack.program.task
    if task.secrets or any(member.files for member in task.members):
        yield from _paragraph(
            f"Save it in {project.directory}: the paths of `file` and `secret` begin there. "
            "`muster apply` reads these files, and a change is a new version. They lose their "
            "owner and mode."
        )
    yield from ("#", "# Differences from Compose:")
    for note in notes:
        yield from _paragraph(note, "- ")
    yield from ("#", "# Each host has to allow this in its muster.toml:", "#   [worker]")
    for line in "\n".join(entries(needed_settings([stack.program]))).split("\n"):
        yield toml_comment(f"#   {line}")
    yield "#"
    if "data" in stack.table:
        yield from _paragraph(
            "Before the first `muster apply`, stop the old stack and copy its data. Run this as "
            "root on its host, which must be in the cluster, and name that host as `data-from`. "
            "`cp -a` keeps the owners. For a new installation, copy only what the project brings."
        )
    else:
        yield from _paragraph("Before the first `muster apply`, stop the old stack:")
    yield from (toml_comment(f"#   {command}") for command in stack.commands)


def _suggestions(stack: Stack) -> Iterator[str]:
    yield '# address = "192.0.2.100/24"  # clients follow it to another host'
    if "data" in stack.table:
        yield '# data-from = "NODE"  # the host with the copied data'
    deadline = math.ceil(deadline_s(stack.program))
    yield "# To undo a new version that does not become healthy, uncomment these lines together:"
    yield '# on-failure = "rollback"'
    yield f'# healthy-within = "{deadline}s"  # the longest start; a bad version is down that long'
    if "data" in stack.table and deadline > DataRules().max_loss_s:
        yield f'# max-loss = "{deadline}s"  # at least healthy-within'
