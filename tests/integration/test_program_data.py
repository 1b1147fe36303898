"""A program with a directory on three real nodes, which moves, or loses its host."""

from __future__ import annotations

import subprocess
from collections.abc import Callable

import pytest

from muster.node.commands.local_cluster import LocalCluster, LocalNode, ask, wait_for
from muster_protocol.control.programs import DataResult
from testkit.daemons import IN_TIME_S, muster, with_workers

pytestmark = pytest.mark.integration

COUNT = """
trap 'stops=1' TERM
number=$(tail -n 1 "$MUSTER_DATA/log" 2>/dev/null)
while [ -z "$stops" ]; do
    number=$((number + 1))
    echo $number >>"$MUSTER_DATA/log"
    echo "$MUSTER_NODE $number" >>"$LEDGER"
    sleep 0.02
done
"""
"""Counts, and goes on where it was. A file outside of its volume shows each number. SIGTERM never
separates the two writes, but SIGKILL may: the volume is then one number ahead of the ledger."""


class Counting:
    """The program `app`, which counts."""

    def __init__(self, cluster: LocalCluster, *options: str) -> None:
        self.cluster = cluster
        self.ledger = cluster.directory / "ledger"
        data = ("--data", "/srv/app", "--data-every", "2s", "--data-copies", "2", *options)
        ledger = ("--env", f"LEDGER={self.ledger}")
        first = with_workers(cluster)
        muster(first, "run", "--name", "app", *data, *ledger, "--", "sh", "-c", COUNT)

    def written(self) -> list[tuple[str, int]]:
        """Each number in its order, with the node on which it was written."""
        fields = [line.split() for line in self.ledger.read_text().splitlines()]
        return [(node, int(number)) for node, number in fields]

    def stored_on(self, node: LocalNode) -> int:
        """The last number in the volume on this host."""
        return int((node.directory / "data/srv/app/log").read_text().split()[-1])

    def host(self, *, other_than: str = "") -> LocalNode:
        """Wait until it counts on another host than this one."""

        def find() -> LocalNode | None:
            name = self.written()[-1][0] if self.ledger.exists() else other_than
            here = (node for node in self.cluster.nodes if node.name == name != other_than)
            return next(here, None)

        return wait_for(find, IN_TIME_S, "it does not go on")


@pytest.fixture
def app(make_cluster: Callable[..., LocalCluster]) -> Counting:
    return Counting(make_cluster())


def test_a_move_and_the_stop_of_a_host_lose_nothing(app: Counting) -> None:
    host = app.host()
    muster(host, "data", "sync", "app")
    muster(host, "move", "app")
    second = app.host(other_than=host.name)
    muster(host, "data", "sync", "app")
    assert second.worker is not None
    second.worker.terminate()
    app.host(other_than=second.name)
    numbers = [number for _, number in app.written()]
    assert numbers == list(range(1, len(numbers) + 1))


def test_a_dead_host_keeps_what_the_replica_lacks(app: Counting) -> None:
    host = app.host()
    _, safe = app.written()[-1]
    muster(host, "data", "sync", "app")
    host.kill_host()
    last = app.stored_on(host)
    after = app.host(other_than=host.name)
    began = next(number for node, number in app.written() if node == after.name)
    assert safe < began <= last + 1
    loss = f"are missing, {host.name} keeps them"
    wait_for(lambda: loss in muster(after, "moves"), IN_TIME_S, "the loss is not reported")
    host.start_host()

    def kept() -> list[str]:
        kept_row: DataResult | None = ask(host, "programs.data")
        rows = kept_row.programs[0].hosts if kept_row else []
        return next((row.aside for row in rows if row.node == host.name), [])

    (kept_row,) = wait_for(kept, IN_TIME_S, "nobody says where the rest is")
    (aside,) = (host.directory / "data/srv/.app.muster").glob("aside-*[0-9]")
    assert str(aside) in kept_row
    assert int((aside / "log").read_text().split()[-1]) >= last


def test_after_a_power_cut_the_program_waits_for_its_last_host(app: Counting) -> None:
    host = app.host()
    muster(host, "data", "sync", "app")
    for node in app.cluster.nodes:
        node.kill_host()
    before = app.written()
    last = app.stored_on(host)
    others = [node for node in app.cluster.nodes if node is not host]
    for node in others:
        node.start_host()

    def waits() -> bool:
        listing = ask(others[0], "programs.list")
        notes = (
            [instance.note for row in listing.programs for instance in row.copies]
            if listing
            else []
        )
        return any(f"it waits for {host.name}, which has its newest data" in note for note in notes)

    wait_for(waits, IN_TIME_S, "nobody says for which host it waits")
    assert app.written() == before
    host.start_host()
    wait_for(lambda: app.written()[-1][1] > last, IN_TIME_S, "it does not go on")
    assert app.written()[len(before)] == (host.name, last + 1)


def test_edits_of_a_stopped_program_follow_it_and_a_scrub_repairs_its_replica(make_cluster) -> None:
    cluster = make_cluster()
    first = with_workers(cluster)
    n1, n2, n3 = (node.directory / "data/srv" for node in cluster.nodes)
    data = ("--data", "/srv/db", "--data", "/srv/files", "--data-every", "1h")
    muster(first, "run", "-d", "--name", "app", *data, "--prefer", "n1", "--", "sleep", "999")
    wait_for((n1 / "files").exists, IN_TIME_S, "it does not start")
    (n1 / "db/table").write_text("first")
    muster(first, "data", "sync", "app")
    muster(first, "stop", "app")

    (n1 / "files/upload").write_text("repaired")
    assert "is on n3" in muster(first, "move", "app", "--to", "n3")
    assert (n3 / "files/upload").read_text() == "repaired"

    (n3 / "db/table").write_text("edited on n3")
    muster(first, "drain", "n3", "--no-vote")
    host = muster(first, "start", "app").partition("runs on ")[2][:2]
    here, there = (n1, n2) if host == "n1" else (n2, n1)
    muster(first, "data", "sync", "app")
    assert "kept aside" not in muster(first, "data")
    (there / "db/table").write_text("Edited on n3")
    assert "db/table differed" in muster(first, "data", "verify", "app")
    for name in ("db", "files"):
        for other in (there, n3):
            subprocess.run(["diff", "-r", here / name, other / name], check=True)
    assert (here / "db/table").read_text() == "edited on n3"
    (aside,) = (there / ".db.muster").glob("aside-*")
    assert (aside / "table").read_text() == "Edited on n3"
    wait_for(lambda: "was repaired" in muster(first, "events"), IN_TIME_S, "there is no event")
