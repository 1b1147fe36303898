"""`make update-recording`: runs the demo, and draws it as docs/images/failover.svg for the README.

The image has a timeline of what ran where, and below it the demo's output with the time of each
line. The timeline comes from asking a surviving node ten times a second.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import textwrap
import threading
import time
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

from muster.client.blocking import Client
from muster_protocol.errors import MusterError

IMAGE: Final = Path(__file__).resolve().parents[1] / "docs/images/failover.svg"
HOSTS: Final = ("n1", "n2", "n3")
COLOURS: Final = {"web": "#58a6ff", "counter": "#3fb950"}
POLL_INTERVAL_S: Final = 0.1

WIDTH: Final = 860
LEFT: Final = 70
LANE: Final = 42
LINE: Final = 17
COLUMNS: Final = 98
GREY: Final = "#9198a1"
RED: Final = "#ff7b72"


class Line(NamedTuple):
    at_s: float
    text: str


class Recording(NamedTuple):
    """`spans`: when each program was first and last seen running on a host."""

    lines: list[Line]
    spans: dict[tuple[str, str], tuple[float, float]]

    def time_of(self, text: str) -> float:
        return next(line.at_s for line in self.lines if line.text == text)


def record(network: str) -> Recording:
    """Errors: SystemExit if the demo fails."""
    recording = Recording([], {})
    command = [sys.executable, "-m", "muster.control.cli.main", "dev", "--demo"]
    with tempfile.TemporaryDirectory() as parent:
        environ = {**os.environ, "TMPDIR": parent}  # the demo makes its directory there
        started = time.monotonic()
        with subprocess.Popen(
            [*command, "--network", network], env=environ, stdout=subprocess.PIPE, text=True
        ) as demo:

            def read() -> None:
                for text in demo.stdout or ():
                    shown = text.rstrip().replace(parent, "/tmp")
                    recording.lines.append(Line(time.monotonic() - started, shown))

            reader = threading.Thread(target=read)
            reader.start()
            while demo.poll() is None:
                for place in _running(Path(parent)):
                    now = time.monotonic() - started
                    first, _ = recording.spans.get(place, (now, now))
                    recording.spans[place] = (first, now)
                time.sleep(POLL_INTERVAL_S)
            reader.join()
    if demo.returncode:
        raise SystemExit("make update-recording: the demo has failed")
    return recording


def _running(parent: Path) -> list[tuple[str, str]]:
    """Each program that runs, with its host. Empty while n2 does not answer."""
    socket = next(parent.glob("*/n2/muster.sock"), None)
    if socket is None:
        return []
    try:
        with Client(str(socket), timeout_s=1.0) as client:
            rows = client.call("programs.list").programs
    except MusterError:
        return []
    return [(row.name, each.node) for row in rows for each in row.copies if each.state == "running"]


def draw(recording: Recording) -> str:
    top = 58 + LANE * len(HOSTS)
    rows = list(_rows(recording))
    height = top + LINE * len(rows) + 8
    opening = (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" '
        f'height="{height}" role="img" font-size="13" '
        'font-family="ui-monospace, Menlo, Consolas, DejaVu Sans Mono, monospace">'
    )
    parts = [
        opening,
        "<title>A recording of make demo</title>",
        "<style>text { white-space: pre }</style>",
        f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#0d1117"/>',
        *_timeline(recording),
    ]
    for number, (stamp, text, colour) in enumerate(rows):
        y = top + LINE * number
        parts += [_text(LEFT - 12, y, stamp, GREY, "end"), _text(LEFT, y, text, colour)]
    return "\n".join([*filter(None, parts), "</svg>\n"])


def _timeline(recording: Recording) -> Iterator[str]:
    """A lane for each host, with a bar for each program."""
    end_s = recording.lines[-1].at_s
    killed_s = recording.time_of("n1 is killed")
    revived_s = recording.time_of("n1 is up again")

    def x(at_s: float) -> float:
        return LEFT + (WIDTH - LEFT - 20) * min(at_s, end_s) / end_s

    def bar(from_s: float, to_s: float, y: float, height: float, colour: str) -> str:
        size = f'width="{x(to_s) - x(from_s):.0f}" height="{height}"'
        return f'<rect x="{x(from_s):.0f}" y="{y}" {size} rx="3" fill="{colour}"/>'

    for second in range(0, int(end_s) + 1, 5):
        yield _text(x(second), 20, f"{second} s", GREY, "middle")
    for number, host in enumerate(HOSTS):
        y = 28 + LANE * number
        yield _text(LEFT - 12, y + 24, host, "#e6edf3", "end")
        yield bar(0, end_s, y, LANE - 4, "#1c232d")
        if host == "n1":
            yield bar(killed_s, revived_s, y, LANE - 4, "#4c1d1d")
            yield _text((x(killed_s) + x(revived_s)) / 2, y + 24, "n1 is dead", RED, "middle")
        for row, (program, colour) in enumerate(COLOURS.items()):
            if (program, host) not in recording.spans:
                continue
            first_s, last_s = recording.spans[program, host]
            # The cluster lists a program on a dead host until the lease has expired.
            last_s = min(last_s, killed_s) if first_s < killed_s else last_s
            yield bar(first_s, last_s, y + 2 + 18 * row, 16, colour)
            yield _text(x(first_s) - 6, y + 14 + 18 * row, program, colour, "end")


def _rows(recording: Recording) -> Iterator[tuple[str, str, str]]:
    """The time, the text and the colour of each row of the output."""
    stamp = ""
    for line in recording.lines:
        colour = {"$": "#ffffff", "#": "#d2a8ff"}.get(line.text[:1], "#b7bfc9")
        previous = stamp
        stamp = f"{line.at_s:.0f} s" if line.text else stamp
        pieces = textwrap.wrap(line.text, COLUMNS, subsequent_indent="    ", break_on_hyphens=False)
        for number, piece in enumerate(pieces or [""]):
            yield (stamp if number == 0 and stamp != previous else "", piece, colour)


def _text(x: float, y: float, text: str, colour: str, align: str = "start") -> str:
    if not text:
        return ""
    place = f'x="{x:.0f}" y="{y:.0f}" text-anchor="{align}"'
    return f'<text {place} fill="{colour}">{escape(text)}</text>'


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--network", default="127.0.0", help="as for `muster dev`")
    parser.add_argument("--out", type=Path, default=IMAGE)
    args = parser.parse_args()
    args.out.write_text(draw(record(args.network)), encoding="utf-8")
    print(args.out)


if __name__ == "__main__":
    main()
