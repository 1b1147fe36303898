"""Read a problem in the five views that operators have, and judge whether they agree."""

import html
import re
import time
from typing import NamedTuple

from hostkit.visitor import Website
from muster.health.page.cache import CACHE_TTL_S
from muster.node.commands.local_cluster import HTTP_PORT

READINGS_MAX = 5
BROKEN_LINK = "do not reach each other directly"
SHARED = "free processor|CPU time|for memory|the memory of|free memory"
"""Problems that do not count: all hosts share this machine, and it is busy."""

LATER = re.compile(r"(worse|over after [^:]+|for [^:]+ now|comes and goes): ")
OVER = r"over|.*, after \d"
SEVERITIES = {"FAIL": "error", "WARN": "warning"}


class Row(NamedTuple):
    """A line of a view. `severity`: "" if it has none."""

    text: str
    severity: str = ""


def views(host, mail):
    """The problems in each view on this host. Reading them takes seconds, so it is repeated if a
    problem has begun, ended or changed its severity meanwhile."""
    readers = {"status": status_rows, "doctor": doctor_rows, "page": page_rows}
    readers["mail"] = lambda _: mailed_rows(mail)
    for _ in range(READINGS_MAX):
        found = {"alerts": lasting_alerts(host)}
        is_steady = True
        for view, read in readers.items():
            found[view] = read(host)
            is_steady &= without_figures(found["alerts"]) == without_figures(lasting_alerts(host))
        if is_steady:
            break
        time.sleep(CACHE_TTL_S)  # or the next reading would get the page of this one
    return {view: unshared(rows) for view, rows in found.items()}


def unshared(rows):
    return [row for row in rows if not re.search(SHARED, row.text)]


def lasting_alerts(host):
    rows = host.json("muster alerts")["alarms"]
    return unshared(Row(x["text"], x["severity"]) for x in rows if x["state"] == "lasts")


def mailed_rows(mail):
    lines = [line for each in mail.mails for line in each.get_content().splitlines()]
    return [Row(line) for line in lines if not line.startswith(" ")]


def status_rows(host):
    return [Row(row["what"], row["severity"]) for row in host.json("muster status")["problems"]]


def doctor_rows(host):
    rows = host.json(f"muster doctor --config {host.config}")["findings"]
    return [Row(x["what"], SEVERITIES[x["verdict"]]) for x in rows if x["verdict"] in SEVERITIES]


def page_rows(host):
    with host.network():
        page = Website("127.0.0.1", HTTP_PORT, timeout_s=20).get("/").text
    return [Row(html.unescape(text)) for text in re.findall(r"<li><b>(.*?)</b>", page)]


def plain(text):
    """The text without its figures, which change."""
    return re.sub(r"[\d.,]+( ms| seconds| minutes)?", "#", LATER.sub("", text).partition(" (")[0])


def without_figures(rows):
    return sorted(Row(plain(row.text), row.severity) for row in rows)


def about(pattern, found):
    return {view: [x for x in rows if re.search(pattern, x.text)] for view, rows in found.items()}


def without_known_limits(found, broken_link_in=(), *, may_lack_mail=False):
    """The views of a fault, without the deviations in docs/reference/alert-details.md."""
    judged = dict(found)
    for view in broken_link_in:
        if others := [row for row in found[view] if BROKEN_LINK not in row.text]:
            judged[view] = others
    if may_lack_mail and not found["mail"]:
        del judged["mail"]
    return judged


def mistakes_in(found, late, earlier=()):
    """The mistakes in the views of a fault, and in those after its end. `earlier`: the plain texts
    that `muster alerts` has had so far. A mail has that of its time."""
    wrong = []
    known = {plain(row.text): row.severity for row in found["alerts"]}
    for view, rows in found.items():
        # A later message may say that it is worse now, and some rows are for those who look.
        begun = [x for x in rows if known.get(plain(x.text)) != "info" and not LATER.match(x.text)]
        if len(begun) != 1:
            wrong.append(f"{view} has {len(begun)} lines for it: {begun}")
        for row in rows[-1:] if view == "mail" else rows:
            if view == "mail" and plain(row.text) in earlier:
                continue
            if plain(row.text) not in known:
                wrong.append(f"{view} has another text than alerts: {row.text}")
            elif row.severity and row.severity != known[plain(row.text)]:
                wrong.append(f"{view} calls it {row.severity}")
    if found.get("mail") and not any(re.match(OVER, row.text) for row in late["mail"]):
        wrong.append("no mail says that it is over")
    left = {view: rows for view, rows in late.items() if rows and view != "mail"}
    return wrong + [f"{view} still has it after its end: {rows}" for view, rows in left.items()]
