"""A volume changes its engine, with real daemons, workers and images."""

from __future__ import annotations

import os
import shutil

import pytest

from muster.node.commands.local_cluster import wait_for
from testkit.daemons import IN_TIME_S, muster

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif(
        os.geteuid() != 0 or not shutil.which("mkfs.btrfs"), reason="needs root and btrfs-progs"
    ),
]

RUN = ("run", "--name", "app", "--replace", "--data", "/srv/app", "--prefer", "n2")
WRITER = 'while n=$$-$(date +%s.%N); echo $n >> "$0/log"; do echo $n >> "$1"; sleep 0.1; done'


def test_a_volume_is_converted_there_and_back_without_a_lost_write(shared_hosts, tmp_path):
    n1, n2 = shared_hosts.nodes[:2]
    data = n2.directory / "data/srv/app"
    ledger = tmp_path / "ledger"

    def declare(*engine: str, code: int = 0) -> str:
        command = ("sh", "-c", WRITER, str(data), str(ledger))
        return muster(n1, *RUN, "--data-engine", *engine, "--", *command, code=code)

    def starts() -> int:
        acknowledged = set(ledger.read_text().split())
        assert acknowledged <= set((data / "log").read_text().split())
        return len({line.partition("-")[0] for line in acknowledged})

    declare("files")
    muster(n1, "data", "verify", "app")
    assert "the image needs another" in declare("btrfs", "--data-size", "900T", code=1)
    assert starts() == 1
    declare("files")
    for engine in [("btrfs", "--data-size", "256M"), ("files",)]:
        before = starts()
        assert "converting its volume" in declare(*engine)
        assert data.is_mount() == (engine[0] == "btrfs")
        assert starts() == before + 1
        muster(n1, "data", "verify", "app")
        assert "you can delete it" in muster(n1, "data", "app")
        wait_for(lambda: "HEALTHY" in muster(n1, "status"), IN_TIME_S, "it has a problem")
    aside = [line for line in muster(n1, "data", "app").splitlines() if "aside on n2" in line]
    assert ["its snapshots" in line for line in aside] == [False, True]
