"""Run the examples of `docs/python/shared-data.md` on three real nodes."""

from __future__ import annotations

import contextlib
import io
import re
import subprocess
import textwrap
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
import trio

import muster
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.transcripts import matches

pytestmark = [pytest.mark.integration, pytest.mark.thorough]

PAGE = (Path(__file__).parents[2] / "docs/python/shared-data.md").read_text(encoding="utf-8")
PYTHON = re.findall(r"^```python\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
CONSOLE = re.findall(r"^```console\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)


@pytest.fixture
def nodes(tmp_path: Path, network: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path, 3, network=network) as made:
        for node in made.nodes:
            node.start_host()
        made.wait_for_leader()
        monkeypatch.setenv("MUSTER_SOCKET", str(made.nodes[0].socket))
        yield made


def play(block: str) -> None:
    """Run the commands of a block, and compare what they print. The hosts are n1, n2 and n3."""
    for step in re.split(r"^shop\d\$ ", block, flags=re.MULTILINE)[1:]:
        command, _, wanted = step.replace("shop", "n").partition("\n")
        done = subprocess.run(command, shell=True, capture_output=True, text=True, check=True)
        assert timeless(done.stdout) == timeless(wanted), command


def timeless(text: str) -> list[list[str]]:
    """The words of each line, without times."""
    return [re.sub(r"[-\d]{10} [:\d]{8}", "", line).split() for line in text.splitlines()]


def test_the_page_says_what_happens(nodes: LocalCluster, tmp_path: Path) -> None:
    play(CONSOLE[0])

    async def example() -> None:
        names = {"msgspec": msgspec}
        exec(f"async def example(cluster):\n{textwrap.indent(PYTHON[0], '    ')}", names)
        async with muster.connect() as cluster:
            await cluster.shared.list()
            for key in ("bans", "visits"):
                await cluster.call("shared.remove", key=key)
            await names["example"](cluster)

    with contextlib.redirect_stdout(io.StringIO()) as output:
        trio.run(example)
    wanted = re.findall(r"print\(.*\) +# (.*)$", PYTHON[0], re.MULTILINE)
    assert matches(wanted, output.getvalue()), output.getvalue()

    with muster.Client() as cluster:
        door = cluster.shared.value("door")
        door.set("1234")
        with muster.Client(str(nodes.nodes[2].socket)) as other:
            wait_for(lambda: other.shared.value("door").get() == "1234", 10.0, "n3 lacks it")
            other.shared.value("door").set("4711", after=[])  # as if it had not heard of the first
        wait_for(lambda: len(door.rivals()) == 2, 10.0, "n1 lacks the rival")
        play(CONSOLE[1])
        assert door.get() == "1234"
        (tmp_path / "doors.py").write_text(PYTHON[1])
        subprocess.run(["muster", "run", str(tmp_path / "doors.py")], check=True)
        door.set("4711", after=[])
        door.set("1000", after=[])
        wait_for(lambda: len(door.rivals()) == 1, 90.0, "the agent keeps all")
        assert door.get() == "4711"
