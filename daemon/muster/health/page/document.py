"""Each page is one HTML document with all that it needs.

The script fetches the page again, and replaces only what has changed, so that a screen reader keeps
its place, and the user what is selected. Without script, the browser loads the page again.
"""

from __future__ import annotations

import base64
import hashlib
from typing import Final

from muster.health.page.collect import PageView, ProgramDetails
from muster.health.page.data_tables import databases, queues
from muster.health.page.headline import headline, top
from muster.health.page.markup import Html, join, tag
from muster.health.page.program_page import program_headline, program_sections
from muster.health.page.program_tables import programs, usage
from muster.health.page.sections import event_table, hosts, links, past
from muster.health.page.sites import sites
from muster.health.page.variables import variable_table
from muster.health.page.widgets import NO_LEADER, section
from muster_protocol.control.programs import ProgramRow

STYLE: Final = """
:root{color-scheme:light dark;
--back:#f6f7f8;--card:#fff;--text:#1b1f23;--dim:#59636e;--edge:#d5dae0;
--good:#1a7f37;--warn:#9a5b00;--bad:#c1121f;--link:#0b5cad}
@media(prefers-color-scheme:dark){:root{--back:#0f1216;--card:#191e24;--text:#e8ecf0;--dim:#a0aab5;
--edge:#343c45;--good:#4cc26a;--warn:#f0ae3d;--bad:#ff7b78;--link:#79b8ff}}
*{box-sizing:border-box}
body{margin:0;background:var(--back);color:var(--text);font:16px/1.45 system-ui,sans-serif}
main{max-width:75rem;margin:auto;padding:1rem;overflow-wrap:break-word}
a{color:var(--link);font-weight:600}
nav{margin:0 0 .8rem}
section{margin:0 0 1.6rem}
h1{font-size:min(1.9rem,9vw);line-height:1.2;margin:0}
h2{font-size:1.15rem;margin:0 0 .5rem}
h3{font-size:1rem;margin:0;overflow-wrap:anywhere}
p{margin:.25rem 0}
.verdict{background:var(--card);border:1px solid var(--edge);border-left:.6rem solid;padding:1rem;
border-radius:.4rem}
.verdict>*{color:var(--text)}
.verdict>:first-child{color:inherit;margin-top:0}
.verdict h2{margin:1rem 0 .4rem}
.good{color:var(--good);fill:var(--good)}
.warn{color:var(--warn);fill:var(--warn)}
.bad{color:var(--bad);fill:var(--bad)}
.verdict .dim,.dim{color:var(--dim);font-size:.88rem}
ol{margin:0 0 .8rem;padding:0 0 0 1.4rem}
ul{margin:.6rem 0 0;padding:0;list-style:none}
dl{display:grid;grid-template-columns:auto minmax(0,1fr);gap:.1rem 1rem;margin:.6rem 0}
dt{color:var(--dim)}
dd{margin:0}
li{margin:0 0 .6rem;overflow-wrap:anywhere}
code{font:.88rem/1.5 ui-monospace,monospace;background:var(--back);padding:.1rem .3rem;
border-radius:.2rem;overflow-wrap:anywhere}
.hosts{display:grid;grid-template-columns:repeat(auto-fill,minmax(min(17rem,100%),1fr));gap:.6rem}
.host{background:var(--card);border:1px solid var(--edge);border-radius:.4rem;padding:.7rem .8rem}
.host h3,.host h3+p{display:inline;margin-right:.5rem}
.old rect{fill:var(--dim)}
.gauge{display:grid;grid-template-columns:minmax(0,6.5rem) minmax(1rem,1fr) 3.6rem;gap:.5rem;
align-items:center;font-size:.92rem;margin-top:.2rem}
.gauge span{overflow-wrap:anywhere}
.gauge span:last-child{text-align:right}
.bar{width:100%;height:.6rem;background:var(--edge);border-radius:.15rem}
td:has(.plot){width:30%;min-width:5.2rem;padding:.3rem}
.plot{width:100%;height:3rem;display:block;border:1px solid var(--edge)}
.chart{display:grid;grid-template-columns:auto minmax(0,1fr);gap:.2rem .5rem;color:var(--dim)}
.chart .plot{height:11rem;background:var(--card)}
.chart div{display:flex;justify-content:space-between}
.chart div:first-child{flex-direction:column;text-align:right}
.chart div:last-child{grid-column:2}
.sites{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(21rem,100%),1fr));gap:.6rem}
.site h3{display:block}
.site p{display:flex;flex-wrap:wrap;justify-content:space-between;align-items:baseline;gap:0 .6rem;
margin:.4rem 0 .1rem}
.site small,.site ul{color:var(--dim);font-size:.82rem}
.site li{margin:0}
.unknown{fill:var(--edge);opacity:.5}
.columns{fill:var(--dim);opacity:.55}
.release{color:var(--link)}
.failover{color:var(--bad)}
path.release,path.failover{stroke:currentColor;stroke-width:2;vector-effect:non-scaling-stroke}
path.failover{stroke-dasharray:4 2}
td .bar{display:block;min-width:5rem}
.line{fill:none;stroke:var(--text);stroke-width:1.5;stroke-linecap:round;
vector-effect:non-scaling-stroke}
.limit{fill:none;stroke:var(--bad);stroke-width:2;vector-effect:non-scaling-stroke}
.plot .limit{stroke-width:1;stroke-dasharray:4 3}
.scroll,.output{overflow-x:auto;background:var(--card);border:1px solid var(--edge);
border-radius:.4rem}
.output{font:.88rem/1.5 ui-monospace,monospace;padding:.5rem .7rem;white-space:pre-wrap}
table{border-collapse:collapse;width:100%;font-size:.92rem}
th,td{text-align:left;padding:.4rem .7rem;border-bottom:1px solid var(--edge);vertical-align:top}
tr:last-child>*{border-bottom:0}
thead th{color:var(--dim);font-weight:600}
@media(max-width:42rem){.records thead,.records td:empty{display:none}
.records :is(table,tbody,tr,th){display:block;border:0}
.records tr{padding-bottom:.4rem}
.records tr+tr{border-top:1px solid var(--edge)}
.records td{display:grid;grid-template-columns:6.5rem minmax(0,1fr);gap:.5rem;border:0;
padding:.1rem .7rem}
.records td::before{content:attr(data-label);color:var(--dim)}}
#lost{position:sticky;top:0;margin:0;padding:.6rem 1rem;background:var(--bad);color:var(--card);
font-weight:600}
"""

SCRIPT: Final = """
const lost = document.getElementById('lost')
function update(old, fresh) {
  if (old.isEqualNode(fresh)) return
  const inside = [...old.childNodes], news = [...fresh.childNodes]
  if (news.length && news.length == inside.length && old.cloneNode().isEqualNode(fresh.cloneNode()))
    inside.forEach((each, place) => update(each, news[place]))
  else old.replaceWith(fresh)
}
async function renew() {
  if (document.hidden) return
  try {
    const url = location.origin + location.pathname + location.search
    const answer = await fetch(url, {signal: AbortSignal.timeout(12000)})
    const fresh = new DOMParser().parseFromString(await answer.text(), 'text/html')
    if (!fresh.getElementById('lost')) throw answer.status
    update(document.querySelector('main'), fresh.querySelector('main'))
    document.title = fresh.title
    lost.hidden = true
  } catch {
    lost.hidden = false
  }
}
(async () => { for (;;) { await new Promise(done => setTimeout(done, 5000)); await renew() } })()
"""

LOST: Final = "This page is out of date: musterd does not answer, or refuses the request."


def _hash(text: str) -> str:
    return f"'sha256-{base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()}'"


POLICY: Final = (
    f"default-src 'none'; style-src {_hash(STYLE)}; script-src {_hash(SCRIPT)}; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)
"""The Content-Security-Policy: the browser runs and loads nothing but this page."""


BACK: Final = tag("nav", tag("a", "\u2190 Overview", href="?"))


def document(view: PageView) -> str:
    """The overview, with the most important section first."""
    now = [top(view), sites(view, view.sites), programs(view), databases(view), queues(view)]
    now += [variable_table(view.variables), hosts(view), usage(view)]
    events = event_table(view.events, view.wall)
    return _document(view, headline(view), *now, events, links(view), past(view))


def program_document(view: PageView, row: ProgramRow, details: ProgramDetails) -> str:
    _, title = program_headline(view, row)
    return _document(view, title, BACK, *program_sections(view, row, details))


def missing_document(view: PageView) -> str:
    """A program that the viewer may not see looks like one that does not exist."""
    if view.programs is None:
        unknown = section("This program", tag("p", NO_LEADER))
        return _document(view, headline(view), BACK, top(view), unknown)
    title = "No such program"
    reason = tag("p", "It does not exist, or you may not see it.")
    return _document(view, title, BACK, tag("h1", title), reason)


def _document(view: PageView, title: str, *sections: Html) -> str:
    head = tag(
        "head",
        Html('<meta charset="utf-8"><meta name="viewport" content="width=device-width">'),
        Html('<noscript><meta http-equiv="refresh" content="10"></noscript>'),
        tag("title", f"{title}: {view.status.label} - muster"),
        tag("style", Html(STYLE)),
    )
    body = tag(
        "body",
        tag("p", LOST, id="lost", role="alert", hidden="hidden"),
        tag("main", *sections),
        tag("script", Html(SCRIPT)),
    )
    return join(Html("<!doctype html>"), tag("html", head, body, lang="en"))
