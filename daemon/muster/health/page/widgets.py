"""The building blocks that all sections of the page share."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final
from urllib.parse import urlencode

from muster.health.page.markup import Html, join, tag

MARKS: Final = {"good": "\u2713", "warn": "!", "bad": "\u2717"}
"""A mark beside each colour, for users who cannot tell the colours apart."""

NO_LEADER: Final = "Not known: no leader answers."


def section(title: str, *inside: str) -> Html:
    return tag("section", tag("h2", title), *inside)


def marked(tone: str, text: str) -> Html:
    return tag("span", f"{MARKS[tone]} {text}", class_=tone)


def dim(text: str) -> Html:
    """A remark in small print, or nothing if the text is empty."""
    return tag("p", text, class_="dim") if text else join()


def program_link(name: str) -> Html:
    """The link is relative, so that it also works behind a proxy that adds a path."""
    return tag("a", name, href=f"?{urlencode({'program': name}, errors='replace')}")


def table(headings: Sequence[str], rows: Sequence[Sequence[str]], name: str) -> Html:
    """A table that scrolls on a narrow screen. The first cell of each row is its heading."""
    body = [
        tag("tr", tag("th", row[0], scope="row"), *(tag("td", cell) for cell in row[1:]))
        for row in rows
    ]
    return _framed(headings, body, name, "scroll")


def records(headings: Sequence[str], rows: Sequence[Sequence[str]], name: str) -> Html:
    """A table without its empty columns. On a narrow screen, each row becomes a card."""
    used = [at for at in range(1, len(headings)) if any(row[at] for row in rows)]
    body = [
        tag(
            "tr",
            tag("th", row[0], scope="row"),
            *(tag("td", row[at] and tag("div", row[at]), data_label=headings[at]) for at in used),
        )
        for row in rows
    ]
    return _framed([headings[at] for at in (0, *used)], body, name, "scroll records")


def _framed(headings: Sequence[str], body: Sequence[Html], name: str, classes: str) -> Html:
    head = tag("tr", *(tag("th", heading, scope="col") for heading in headings))
    whole = tag("table", tag("thead", head), tag("tbody", *body))
    return tag("div", whole, class_=classes, tabindex=0, role="region", aria_label=name)


def clock(wall: float, now: float) -> str:
    """The time of day in UTC, with the date if that is not today's."""
    then = datetime.fromtimestamp(wall, UTC)
    is_today = then.date() == datetime.fromtimestamp(now, UTC).date()
    return f"{then:%H:%M:%S}" if is_today else f"{then:%Y-%m-%d %H:%M:%S}"
