"""Run the examples of the library's pages on three real nodes: with asyncio, with trio, and without
`async`. A comment behind a `print` says what it prints."""

from __future__ import annotations

import contextlib
import io
import re
import sys
import textwrap
from pathlib import Path
from unittest import mock

import anyio
import msgspec
import pytest

import muster
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.transcripts import matches

pytestmark = [pytest.mark.integration, pytest.mark.quick]

ROOT = Path(__file__).parents[2]

PAGES = (
    "docs/python/client-library.md",
    "docs/python/locks-and-elections.md",
    "docs/python/shared-data.md",
)
TEXT = "".join((ROOT / page).read_text(encoding="utf-8") for page in PAGES)
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
PRINTED = re.compile(r"^ *print\(.*\) +# (.*)$", re.MULTILINE)


def run(block: str, way: str) -> None:
    """Run one example in a way: "asyncio", "trio" or "blocking"."""
    # Left in the path, scripts/deviations.py would hide the folder tests/deviations.
    with mock.patch.object(sys, "path", [*sys.path, str(ROOT / "scripts")]):
        from client_methods import without_async

    names = {"muster": muster, "msgspec": msgspec}
    if block.startswith("import"):
        exec(block, names)
    elif way == "blocking":
        with muster.Client() as cluster:
            exec(without_async(block), {**names, "cluster": cluster})
    else:
        exec(f"async def example(cluster):\n{textwrap.indent(block, '    ')}", names)

        async def main() -> None:
            async with muster.connect() as cluster:
                await names["example"](cluster)

        anyio.run(main, backend=way)


def test_each_example_prints_what_it_says(
    tmp_path: Path, network: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with LocalCluster(tmp_path, 3, network=network) as nodes:
        nodes.start()
        nodes.wait_for_leader()
        monkeypatch.setenv("MUSTER_SOCKET", str(nodes.nodes[1].socket))
        with muster.Client() as cluster:
            wait_for(
                lambda: cluster.status().verdict == "HEALTHY", 60.0, "the cluster is not whole"
            )
        for way in ("asyncio", "trio", "blocking"):
            with muster.Client() as cluster:
                cluster.kv.delete_prefix("shop/")
            for block in BLOCK.findall(TEXT):
                output = io.StringIO()
                with contextlib.redirect_stdout(output):
                    run(block, way)
                wanted = [line for found in PRINTED.findall(block) for line in found.split(" / ")]
                printed = output.getvalue().splitlines()
                assert len(printed) == len(wanted), (way, block, printed)
                for line in wanted:
                    assert any(matches([line], other) for other in printed), (way, line, printed)
