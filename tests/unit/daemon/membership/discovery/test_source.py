"""Sources are made from the settings, and only those that are set are loaded."""

from __future__ import annotations

import importlib
import inspect
import subprocess
import sys

import pytest

from muster.base.config.schema import DiscoverySection
from muster.membership.discovery.configured import SOURCES, configured
from muster.membership.discovery.source import SourceFailed
from muster.membership.discovery.sources.exec import ExecSource
from testkit.discovery import presence

ME = presence()


def test_no_source_is_made_without_a_setting() -> None:
    assert list(configured(DiscoverySection(), {})) == []


def test_a_source_gets_what_it_names() -> None:
    (source,) = configured(DiscoverySection(exec=("true",)), {"port": 7411, "label": "muster"})
    assert isinstance(source, ExecSource)


async def test_a_source_that_cannot_be_made_is_shown_as_failing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "muster.membership.discovery.sources.exec", None)
    (source,) = configured(DiscoverySection(exec=("true",)), {"port": 7411})
    assert source.name == "exec"
    with pytest.raises(SourceFailed, match="exec"):
        await source.find(ME)


@pytest.mark.slow
def test_a_node_without_sources_loads_none_of_their_modules() -> None:
    """Neither `zeroconf` nor `dns` costs memory on a node that does not use it."""
    program = "import sys, muster.membership.discovery.component; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True
    ).stdout.split()
    unwanted = {f"muster.membership.discovery.sources.{setting}" for setting in SOURCES}
    assert not {*loaded} & {*unwanted, "zeroconf", "dns"}


@pytest.mark.parametrize("setting", SOURCES)
def test_each_source_says_what_it_needs(setting: str) -> None:
    """`configured` reads that from the signature, also if types are imported for mypy only."""
    module = importlib.import_module(f"muster.membership.discovery.sources.{setting}")
    assert inspect.signature(getattr(module, SOURCES[setting])).parameters
