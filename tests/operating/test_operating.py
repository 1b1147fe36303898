"""The dashboard, the alerts and the runbook agree with the code."""

from __future__ import annotations

import ast
import json
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from muster.base.config.load import ConfigHost, load_config
from muster.base.histogram import Histogram
from muster.health.handlers import metrics
from muster.health.handlers.metrics import FAMILIES, HISTOGRAMS
from muster_protocol.health.event_rules import KINDS
from muster_protocol.health.sign_rules import ERROR, RULES
from muster_protocol.health.signs import VITAL_SIGNS

ROOT = Path(__file__).parents[2]
DOCS = ROOT / "docs/operating"
ALERTS = DOCS / "alerts.yml"
UNITS = {"none", "s", "bytes", "Bps", "cps", "reqps", "percentunit"}
"""Of Grafana's, those that we use."""


def metric_names() -> set[str]:
    """As they stand in a scrape."""
    plain = {family.name + ("_total" if family.is_counter else "") for family in FAMILIES}
    timed = {f"{h.name}_{end}" for h in HISTOGRAMS for end in ("bucket", "sum", "count")}
    return plain | timed


def labels_of(name: str) -> set[str]:
    """Those that a metric has, beside what Prometheus adds."""
    stem = name.removesuffix("_total")
    found = [set(family.labels) for family in FAMILIES if family.name == stem]
    found += [{"le", *each.labels} for each in HISTOGRAMS if name.startswith(each.name)]
    return found[0] | {"job", "instance"}


def metrics_in(text: str) -> set[str]:
    return set(re.findall(r"\bmuster_\w+", text))


def check_expression(expression: str) -> None:
    """It names metrics and labels that there are."""
    used = metrics_in(expression)
    assert used <= metric_names(), used - metric_names()
    for name, matchers in re.findall(r"(muster_\w+)\{([^}]*)\}", expression):
        labels = set(re.findall(r"(\w+)\s*[=!]", matchers))
        assert labels <= labels_of(name), f"{name} has no {labels - labels_of(name)}"


# --- the dashboard ------------------------------------------------------------------------------


def dashboard() -> dict[str, Any]:
    loaded: dict[str, Any] = json.loads((DOCS / "grafana.json").read_text(encoding="utf-8"))
    return loaded


def panels() -> list[dict[str, Any]]:
    return [panel for panel in dashboard()["panels"] if panel["type"] != "row"]


def test_the_dashboard_is_one_that_grafana_can_import() -> None:
    held = dashboard()
    assert held["title"] == "muster"
    assert held["uid"]
    assert held["schemaVersion"] >= 36
    names = [variable["name"] for variable in held["templating"]["list"]]
    assert names == ["datasource", "job", "instance"]
    ids = [panel["id"] for panel in held["panels"]]
    assert len(ids) == len(set(ids))
    for panel in held["panels"]:
        place = panel["gridPos"]
        assert place["x"] >= 0
        assert place["x"] + place["w"] <= 24
    taken: set[tuple[int, int]] = set()
    for panel in held["panels"]:
        place = panel["gridPos"]
        cells = {(place["x"] + dx, place["y"] + dy)
                 for dx in range(place["w"]) for dy in range(place["h"])}  # fmt: skip
        assert not taken & cells, f"{panel['title']} lies over another panel"
        taken |= cells


@pytest.mark.parametrize("panel", panels(), ids=lambda panel: panel["title"])
def test_a_panel_has_title_unit_and_metrics_that_there_are(panel: dict[str, Any]) -> None:
    assert panel["title"]
    assert panel["description"].endswith(".")
    assert panel["fieldConfig"]["defaults"]["unit"] in UNITS
    assert panel["datasource"]["uid"] == "${datasource}"
    assert panel["targets"]
    for target in panel["targets"]:
        assert metrics_in(target["expr"])
        check_expression(target["expr"])
        for label in re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]):
            assert any(label in labels_of(name) for name in metrics_in(target["expr"]))


def varying_labels(expression: str) -> set[str]:
    """Those in which the series that it gives can differ."""
    if grouped := re.search(r"\bby \(([^)]*)\)", expression):
        return set(re.split(r",\s*", grouped[1])) - {"le"}
    if re.match(r"(sum|max)\(", expression):
        return set()
    return set.union(*map(labels_of, metrics_in(expression))) - {"job", "le"}


@pytest.mark.parametrize("panel", panels(), ids=lambda panel: panel["title"])
def test_the_legend_tells_all_series_of_a_panel_apart(panel: dict[str, Any]) -> None:
    """Those of the leader too, which another node has after an election."""
    for target in panel["targets"]:
        shown = set(re.findall(r"\{\{(\w+)\}\}", target["legendFormat"]))
        assert varying_labels(target["expr"]) <= shown


# --- the alerts ---------------------------------------------------------------------------------


def alerts() -> list[tuple[str, str]]:
    """Name and text of each, as they stand in the file."""
    text = ALERTS.read_text(encoding="utf-8")
    parts = re.split(r"^      - alert: (\w+)$", text, flags=re.MULTILINE)[1:]
    return list(zip(parts[::2], parts[1::2], strict=True))


def slug(heading: str) -> str:
    """The anchor of a heading, as forges make it."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def headings() -> list[str]:
    text = (ROOT / "docs/reference/problems.md").read_text(encoding="utf-8")
    return re.findall(r"^#{1,3} (.+)$", text, flags=re.MULTILINE)


@pytest.mark.parametrize(("name", "text"), alerts(), ids=[name for name, _ in alerts()])
def test_an_alert_has_summary_cause_and_cure(name: str, text: str) -> None:
    for field in ("severity:", "summary:", "cause:"):
        assert field in text
    expression = text.partition("expr:")[2].partition("labels:")[0]
    check_expression(re.sub(r"\bfor: \w+", "", expression))
    (anchor,) = re.findall(r'cure: "docs/reference/problems\.md#([\w-]+)"', text)
    assert anchor == slug(name)


def test_every_alert_has_its_heading_in_the_runbook_and_no_other_has() -> None:
    named = [heading for heading in headings() if re.fullmatch(r"Muster\w+", heading)]
    assert named == [name for name, _ in alerts()]


def test_every_heading_of_an_alert_says_cause_and_fix() -> None:
    text = (ROOT / "docs/reference/problems.md").read_text(encoding="utf-8")
    parts = re.split(r"^### (Muster\w+)$", text, flags=re.MULTILINE)[1:]
    for name, part in zip(parts[::2], parts[1::2], strict=True):
        assert "**Cause.**" in part, name
        assert "**Fix.**" in part, name


def test_links_within_the_runbook_lead_somewhere() -> None:
    text = (ROOT / "docs/reference/problems.md").read_text(encoding="utf-8")
    anchors = {slug(heading) for heading in headings()}
    assert set(re.findall(r"\]\(#([^)]+)\)", text)) <= anchors


def promtool(*arguments: str, text: str = "") -> None:
    tool = shutil.which("promtool")
    if tool is None:
        pytest.skip("promtool is not installed (Debian: in the package prometheus)")
    done = subprocess.run(
        [tool, *arguments], input=text, capture_output=True, text=True, check=False, cwd=ROOT
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_promtool_takes_every_metric(monkeypatch: pytest.MonkeyPatch) -> None:
    """It checks only metrics that have a sample."""
    sampled = [
        replace(each, read=lambda _, each=each: [(("0.5",) * len(each.labels), 1.0)])
        for each in FAMILIES
    ]
    monkeypatch.setattr(metrics, "FAMILIES", sampled)
    histograms = [replace(each, read=lambda _: metrics.buckets(Histogram())) for each in HISTOGRAMS]
    monkeypatch.setattr(metrics, "HISTOGRAMS", histograms)
    text = metrics.metrics_text(None)
    assert 'muster_program_call_seconds{program="0.5",quantile="0.5"} 1.0' in text
    promtool("check", "metrics", text=text)


def test_promtool_takes_the_alerts() -> None:
    promtool("check", "rules", str(ALERTS))


@pytest.mark.slow
def test_alerts_are_raised_when_they_should_and_only_then() -> None:
    promtool("test", "rules", "tests/operating/alerts_test.yml")


def test_each_alert_is_raised_by_a_test() -> None:
    text = (ROOT / "tests" / "operating" / "alerts_test.yml").read_text(encoding="utf-8")
    raised = set(re.findall(r'alertname="(\w+)"\}\', value: 1', text))
    raised |= set(re.findall(r"alertname: (\w+)\n +exp_alerts", text))
    assert {name for name, _ in alerts()} == raised


# --- problems -----------------------------------------------------------------------------------


def keys_of_the_code() -> Iterator[str]:
    """The keys of all problems that are no vital signs."""
    for path in [*(ROOT / "daemon/muster/health/monitor").glob("*.py"),
                 ROOT / "protocol/muster_protocol/scheduler/problems.py"]:  # fmt: skip
        for call in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            name = ast.unparse(call.func) if isinstance(call, ast.Call) else ""
            if isinstance(call, ast.Call) and name in ("make_problem", "Problem"):
                key = call.args[name == "make_problem"]
                parts = [key.body, key.orelse] if isinstance(key, ast.IfExp) else [key]
                for part in parts:
                    first = part.values[0] if isinstance(part, ast.JoinedStr) else part
                    if isinstance(first, ast.Constant):
                        yield str(first.value)


def test_every_problem_is_in_the_runbook() -> None:
    runbook = (ROOT / "docs/reference/problems.md").read_text(encoding="utf-8")
    found = set(keys_of_the_code())
    assert {"member", "config", "program:", "fit:", "worker"} <= found
    assert [key for key in sorted(found) if f"| `{key}" not in runbook] == []


# --- events -------------------------------------------------------------------------------------


def test_every_type_of_event_is_described() -> None:
    described = set(
        re.findall(
            r"`([a-z]+(?:\.[a-z]+)+)`",
            (ROOT / "docs/reference/events.md").read_text(encoding="utf-8"),
        )
    )
    assert {"node.started", "leader.changed", "events.lost", "member.failed"} <= set(KINDS)
    assert set(KINDS) - described == set()


def test_the_page_about_health_works_as_it_says(tmp_path: Path) -> None:
    """Its examples are valid together."""
    text = (DOCS / "host-health.md").read_text(encoding="utf-8")
    file = tmp_path / "muster.toml"
    file.write_text("\n".join(re.findall(r"```toml\n(.*?)```", text, flags=re.DOTALL)))
    health = load_config(file, host=ConfigHost({}, 0, "web1")).config.health
    assert (health.checks["raid"].drain, health.recovery) == (True, ("drain", "restart"))


def test_the_reference_has_each_threshold() -> None:
    text = (ROOT / "docs/reference/diagnostics.md").read_text(encoding="utf-8")
    table = text.partition("## Default thresholds")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| (`.+?`) \|.+?\|(.+?)\|(.+?)\|$", table, flags=re.MULTILINE)
    listed = {sign: cells for signs, *cells in rows for sign in re.findall(r"`(.+?)`", signs)}
    assert set(listed) == {rule.sign for rule in RULES}
    for rule in RULES:
        if VITAL_SIGNS[rule.sign].unit == "share":
            expected = f" {rule.begins * 100:g} % for {rule.hold_s / 60:g} min "
            assert expected in listed[rule.sign][rule.severity is ERROR], rule.sign
