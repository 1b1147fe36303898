"""What `muster top` shows: draws it, reads keys, and asks the daemon in a thread.

The thread has the daemon to itself, so that a key is never late because a reply is. rich is
loaded only for a terminal: `muster top --once` has no use for it.
"""

from __future__ import annotations

import math
import os
import re
import select
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Sequence
from textwrap import wrap
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from muster.control.cli.render import RICH, Styled, clean
from muster.health.page.live_view import (
    Gauge,
    LiveView,
    figures,
    gauges,
    hosts_of,
    is_stale,
    programs_by_host,
    state_of,
    tone_of,
)
from muster_protocol.errors import MusterError
from muster_protocol.health.signs import VITAL_SIGNS, format_sign
from muster_protocol.units import format_duration

if TYPE_CHECKING:
    import rich.text

    from muster.control.cli.context import Context
    from muster_protocol.control.health import HostHealth

POLL_INTERVAL_S: Final = 2.0
KEY_TIMEOUT_S: Final = 0.25
"""How soon a new answer or a new size of the terminal is rendered. A key is rendered at once."""

Line = Sequence[str]
"""Pieces of text, some of them `Styled`."""

ORDERS: Final = {"n": "name", "c": "cpu", "m": "memory", "d": "disk"}
"""The keys that sort the hosts, and by what."""

KEY_NAMES: Final = {
    "\x1b[A": "up", "\x1bOA": "up", "k": "up", "\x1b[B": "down", "\x1bOB": "down", "j": "down",
    "\r": "enter", "\n": "enter", "\x1b": "escape",
}  # fmt: skip
"""What terminals send for keys that are no letters, and the letters that do the same."""

HELP: Final = "q quit  up/down choose  enter details  sort: n name  c CPU  m memory  d disk"
BAR_WIDTH: Final = 6
PROGRAM_WIDTHS: Final = (7, 9, 8, 10, 7, 11)
NAME_WIDTH: Final = 14

TRAFFIC_S: Final = 600.0
"""The period of the requests in the table of programs, as that of the calls."""

R = TypeVar("R")


def current_view(context: Context) -> LiveView:
    """Ask the daemon for all that `muster top` shows. Only the status is required. Errors: as
    `Client.call`, for the status."""
    status = context.client.status()

    def optional(query: Callable[[], R]) -> R | None:
        try:
            return query()
        except MusterError:
            return None

    return LiveView(
        wall=time.time(),
        status=status,
        health=optional(context.client.admin.health),
        programs=optional(context.client.programs.list),
        topology=optional(context.client.admin.topology),
        sites=optional(lambda: context.client.admin.sites(last_s=TRAFFIC_S)),
    )


class ViewPoller:
    """Asks the daemon every `POLL_INTERVAL_S` until `stopped` is set. `view`: the newest answer.
    `error`: the reason why there is no newer one."""

    def __init__(self, context: Context, view: LiveView) -> None:
        self.view = view
        self.error = ""
        self._context = context
        self.stopped = threading.Event()
        threading.Thread(target=self._run, daemon=True).start()

    def _run(self) -> None:
        while not self.stopped.wait(POLL_INTERVAL_S):
            try:
                self.view = current_view(self._context)
                self.error = ""
            except MusterError as error:
                self.error = f"these values are old: {error}"


def live(context: Context) -> None:
    """Show the cluster until the user presses q. Errors: as `current_view`."""
    import rich.console
    import rich.live

    poller = ViewPoller(context, current_view(context))
    selection = Selection()
    console = rich.console.Console(highlight=False)
    keyboard = sys.stdin.fileno()
    before = termios.tcgetattr(keyboard)
    shown: Any = None
    try:
        tty.setcbreak(keyboard)
        with rich.live.Live(console=console, screen=True, auto_refresh=False) as screen:
            while not selection.has_quit:
                lines = frame(poller.view, selection, width=console.width, height=console.height)
                if poller.error:
                    lines[1] = [Styled(poller.error, "bad")]
                if (now_shown := (console.size, lines)) != shown:
                    screen.update(_rich_text(lines), refresh=True)
                    shown = now_shown
                if select.select([keyboard], [], [], KEY_TIMEOUT_S)[0]:
                    data = os.read(keyboard, 64)
                    if not data:
                        return
                    for key in keys(data.decode(errors="replace")):
                        selection = selection.press(key, hosts_of(poller.view))
    finally:
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)
        poller.stopped.set()


def _rich_text(lines: Sequence[Line]) -> rich.text.Text:
    """Lines for rich, which cuts those that are too long."""
    import rich.text

    text = rich.text.Text(no_wrap=True, overflow="ellipsis")
    for place, line in enumerate(lines):
        text.append("\n" if place else "")
        for piece in line:
            text.append(clean(piece), RICH[piece.style] if isinstance(piece, Styled) else "")
    return text


# --- the choices ----------------------------------------------------------------------------------


class Selection(msgspec.Struct, frozen=True, kw_only=True):
    """The user's choices: how the hosts are sorted, and which one is chosen (by name; "" is the
    first one)."""

    order: str = "name"
    chosen: str = ""
    has_details: bool = False
    has_quit: bool = False

    def sorted(self, hosts: Sequence[HostHealth]) -> list[HostHealth]:
        """The hosts as they are shown: by name, or the fullest first."""
        if self.order == "name":
            return sorted(hosts, key=lambda host: host.name)
        return sorted(hosts, key=lambda host: (-_value(host, self.order), host.name))

    def place(self, hosts: Sequence[HostHealth]) -> int:
        """The place of the chosen host among `hosts`."""
        names = [host.name for host in hosts]
        return names.index(self.chosen) if self.chosen in names else 0

    def press(self, key: str, hosts: Sequence[HostHealth]) -> Selection:
        """The choices after a key: a letter, or "up", "down", "enter", "escape"."""
        change = msgspec.structs.replace
        if key == "q":
            return change(self, has_quit=True)
        if key in ORDERS:
            return change(self, order=ORDERS[key])
        if key == "enter":
            return change(self, has_details=not self.has_details)
        if key == "escape":
            return change(self, has_details=False)
        if key in ("up", "down") and hosts:
            shown = self.sorted(hosts)
            place = self.place(shown) + (1 if key == "down" else -1)
            return change(self, chosen=shown[min(max(place, 0), len(shown) - 1)].name)
        return self


def keys(text: str) -> list[str]:
    """The keys in what a terminal has sent. A held key, or a slow connection, sends several at
    once."""
    return [KEY_NAMES.get(key, key) for key in re.findall(r"\x1b[\[O].|.", text, re.DOTALL)]


def _value(host: HostHealth, order: str) -> float:
    """The value by which a host is sorted; -1 if it is not known."""
    values = (gauge.value for gauge in gauges(host) if gauge.sign.partition(":")[0] == order)
    return next(values, -1.0)


# --- the lines ------------------------------------------------------------------------------------


def frame(view: LiveView, selection: Selection, *, width: int, height: int) -> list[Line]:
    """As many lines as the terminal has. What is wrong gets half of them at most."""
    head = _head(view, width)
    if len(head) > height // 2:
        more = [Styled("  more: muster status", "dim")]
        head = [*head[: height // 2 - 1], more]
    hosts = selection.sorted(hosts_of(view))
    if selection.has_details and hosts:
        body = _details(hosts[selection.place(hosts)], view)
    else:
        body = _table(hosts, view, selection, rows=height - len(head) - 3, width=width)
        body += _programs(view)
    lines = [*head, [""], *body][: height - 1]
    return [*lines, *([[""]] * (height - 1 - len(lines))), [Styled(HELP, "dim")]]


def everything(view: LiveView) -> list[Line]:
    """The whole view without a limit of lines, for scripts and pipes."""
    hosts = hosts_of(view)
    return [*_head(view), [""], *_table(hosts, view, None, rows=len(hosts)), *_programs(view)]


def _head(view: LiveView, width: int | None = None) -> list[Line]:
    """The verdict, and each problem with what to do. `width` None: in long lines, for programs."""

    def wrapped(text: str, style: str = "", indent: str = "    ") -> list[Line]:
        columns = max(width or 0, 20)
        lines = [text] if width is None else wrap(text, columns, subsequent_indent=indent)
        return [[Styled(line, style) if style else line] for line in lines]

    status = view.status
    tone = tone_of(view.status)
    alive = f"{status.members_alive} of {status.members_total} hosts answer"
    leader = f"{status.leader_name} leads" if status.leader_name else "no leader"
    verdict = [Styled(status.word, tone), f"  {status.label}: {alive}, {leader}"]
    lines = [verdict, *wrapped(status.meaning, indent="")]
    for problem in status.gravest:
        lines += wrapped(f"- {problem.what}", "warn" if tone == "good" else tone)
        lines += wrapped(f"  -> {problem.next}") if problem.next else []
    return lines


def _table(
    hosts: Sequence[HostHealth],
    view: LiveView,
    selection: Selection | None,
    *,
    rows: int,
    width: int | None = None,
) -> list[Line]:
    """The hosts around the chosen one."""
    head = f"  {'HOST':{NAME_WIDTH}} {'STATE':8} {'CPU':12} {'MEMORY':12} {'DISK':12} "
    place = selection.place(hosts) if selection is not None else -1
    first = max(0, min(place - rows // 2, len(hosts) - rows))
    running = programs_by_host(view)
    lines: list[Line] = [[Styled(f"{head}PROGRAMS", "bold")]]
    for index, host in enumerate(hosts[first : first + max(rows, 1)], start=first):
        by_kind = {gauge.sign.partition(":")[0]: gauge for gauge in gauges(host)}
        state = state_of(host, view)
        tone = {"alive": "good", "failed": "bad"}.get(state, "warn")
        programs = " ".join(running.get(host.name, [])) if view.programs is not None else "?"
        lines.append(
            [
                "> " if index == place else "  ",
                f"{_cut(host.name, NAME_WIDTH):{NAME_WIDTH}} ",
                Styled(f"{state:8} ", tone),
                *(_bar(by_kind.get(kind), is_stale(host)) for kind in ("cpu", "memory", "disk")),
                _cut(programs, width - len(head)) if width is not None else programs,
            ]
        )
    return lines


def _programs(view: LiveView) -> list[Line]:
    """The programs that run, those with the most CPU time first. The requests of a program's routes
    and the calls to an agent share their columns."""
    rows = view.programs.programs if view.programs is not None else ()
    running = {row.name: own for row in rows if (own := [x for x in row.copies if x.node])}
    routes = view.sites.routes if view.sites is not None else ()
    table = []
    for name in sorted(running, key=lambda name: -sum(x.cores or 0.0 for x in running[name])):
        calls, errors, time_taken, _, restarts, cores, memory = figures(running[name])
        if served := [each for each in routes if each.program == name and each.requests]:
            count = sum(each.requests for each in served)
            calls, errors = str(count), str(sum(each.errors for each in served))
            total_s = sum(each.requests * (each.mean_s or 0.0) for each in served)
            time_taken = format_duration(total_s / count)
        table.append((name, cores, memory, restarts, calls, errors, time_taken))

    def line(name: str, *cells: str) -> str:
        padded = (f"{cell:>{width}}" for cell, width in zip(cells, PROGRAM_WIDTHS, strict=True))
        return f"  {_cut(name, NAME_WIDTH):{NAME_WIDTH}} {' '.join(padded)}"

    minutes = math.ceil(min(view.sites.known_s if view.sites else TRAFFIC_S, TRAFFIC_S) / 60)
    head = line("PROGRAM", "CORES", "MEMORY", "RESTARTS", f"REQ/{minutes} MIN", "ERRORS", "TIME")
    return [[""], [Styled(head, "bold")], *([line(*row)] for row in table)] if table else []


def _bar(gauge: Gauge | None, is_past: bool) -> str:
    """A bar with a percentage, and a marker if that is high enough for a problem. An old value
    stands in brackets, without a bar."""
    if gauge is None:
        return f"{'?':13}"
    if is_past:
        old = f"({gauge.value * 100:.0f}%)"
        return Styled(f"{old:>12} ", "dim")
    full = round(min(max(gauge.value, 0), 1) * BAR_WIDTH)
    marker = "!" if gauge.tone != "good" else " "
    text = f"{'|' * full}{'.' * (BAR_WIDTH - full)}{gauge.value * 100:4.0f}%{marker} "
    return Styled(text, gauge.tone)


def _details(host: HostHealth, view: LiveView) -> list[Line]:
    """All vital signs of a host, and what it runs."""
    age = (
        "no vital signs" if host.age_s is None else f"values from {format_duration(host.age_s)} ago"
    )
    programs = ", ".join(programs_by_host(view).get(host.name, [])) or "none"
    lines: list[Line] = [
        [Styled(host.name, "bold"), f"  {host.address}  {host.state}, {age}"],
        [f"programs: {programs}"],
    ]
    for name, value in sorted(host.signs.items()):
        kind, _, instance = name.partition(":")
        if kind in VITAL_SIGNS:  # a newer host may report more
            label = f"{VITAL_SIGNS[kind].label} {instance}".rstrip()
            lines.append([f"  {format_sign(name, value):>16}  {label}"])
    return lines


def _cut(text: str, length: int) -> str:
    return text if len(text) <= length else f"{text[: max(length - 1, 0)]}…"
