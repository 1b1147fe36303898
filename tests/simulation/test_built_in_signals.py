"""The table of muster's own signals, from which the reference is made, is true."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest
import trio

from muster.runtime.bus import Bus
from muster_protocol.health.event_rules import IGNORED
from muster_protocol.signals.signal import Signal
from simulation.test_fencing import fenced, hang

ROOT = Path(__file__).parents[2]
DOCUMENTED = runpy.run_path(str(ROOT / "packaging/built_in_signals.py"))
FAMILIES = DOCUMENTED["FAMILIES"]
INTERNAL = DOCUMENTED["INTERNAL"]
TABLE = {each.type: (family, each) for family in FAMILIES for each in family.signals}

TYPE = re.compile(r"\"((?:cluster|shared|variable)\.[a-z]+\.[a-z]+ed|cluster\.node\.left)\"")
NO_SIGNAL = re.compile(r'(?s)""".*?"""|\b(Notify|_notify|_?logger\.\w+|Rule)\(\s*"[\w.]+"')
"""Examples in docstrings, and lines of the log, have names of the same form."""


@pytest.mark.slow
def test_each_type_that_the_source_names_is_in_the_table() -> None:
    files = [path for tree in ("daemon", "protocol") for path in (ROOT / tree).rglob("*.py")]
    texts = [path.read_text() for path in files]
    named = {name for text in texts for name in TYPE.findall(NO_SIGNAL.sub("", text))}
    assert len(named) > 20
    assert named - {*TABLE, *INTERNAL, *IGNORED} == set()  # `IGNORED` names lines of the log


@pytest.mark.slow
async def test_signals_of_a_failover_have_the_scope_and_data_of_the_table(
    monkeypatch: pytest.MonkeyPatch, autojump_clock: object
) -> None:
    seen: list[Signal] = []
    publish = Bus.publish

    def record(bus: Bus, signal: Signal) -> int:
        seen.append(signal)
        return publish(bus, signal)

    monkeypatch.setattr(Bus, "publish", record)
    async with fenced(monkeypatch) as (here, switch, holder):
        switch.code = 1
        hang(here, holder)
        await trio.sleep(60.0)
        switch.code = 0
        await here.cluster.until(here.on, 120.0)
        await trio.sleep(5.0)

    signals = [signal for signal in seen if signal.type not in INTERNAL]
    assert len({signal.type for signal in signals}) >= 10
    for signal in signals:
        family, row = TABLE[signal.type]
        assert signal.scope is row.scope, signal
        assert set(family.fields) <= set(signal.data) <= {*family.fields, *row.fields}, signal
