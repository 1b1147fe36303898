"""A program leaves a real disk that has failed. A ledger outside of its volume is the judge."""

from __future__ import annotations

import contextlib
import subprocess

import pytest

from hostkit.disks import Disk
from integration.test_program_data import Counting
from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster
from testkit.engines import needs_btrfs
from testkit.privileges import needs_mounts

pytestmark = [pytest.mark.integration, needs_mounts]


@pytest.mark.parametrize("is_readable", [True, False])
def test_a_program_leaves_a_failed_disk(is_readable, make_cluster, tmp_path):
    cluster = make_cluster()
    home, other, _ = cluster.nodes
    with contextlib.closing(Disk(home.directory / "data", 2**26, image=tmp_path / "ext4")) as disk:
        app = Counting(cluster)
        if app.host() is not home:
            muster(other, "move", "app", "--to", home.name)
        muster(other, "data", "sync", "app")
        saved = app.stored_on(home)
        wait_for(lambda: app.stored_on(home) > saved, IN_TIME_S, "it does not count")
        if is_readable:
            subprocess.run(["mount", "-o", "remount,abort", disk.path], check=True)
            saved = app.stored_on(home)
        else:
            disk.shut_down()
        lines = len(app.written())

        def written_elsewhere():
            return [number for node, number in app.written()[lines:] if node != home.name]

        def moves():
            with other.client(IN_TIME_S) as client:
                rows = client.call("programs.moves", name="app").moves
            return [row for row in rows if (row.node, row.state) == (home.name, "moved")]

        first, *_ = wait_for(written_elsewhere, IN_TIME_S, "it stays on the failed disk")
        (move,) = wait_for(moves, IN_TIME_S, "the move is not reported")
        assert home.worker.poll() is None
        if is_readable:
            assert (first, move.lost_until) == (saved + 1, 0.0)
        else:
            assert 0 < move.lost_since < move.lost_until


@needs_btrfs
def test_a_program_leaves_an_image_that_has_become_read_only(make_cluster):
    app = Counting(make_cluster(), "--data-engine", "btrfs", "--data-size", "512M")
    home = app.host()
    muster(home, "data", "sync", "app")
    remount = ["mount", "-o", "remount,ro", home.data_below / "srv/app"]
    wait_for(lambda: not subprocess.call(remount), IN_TIME_S, "a file stays open for writing")
    app.host(other_than=home.name)
