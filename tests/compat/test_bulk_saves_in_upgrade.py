"""Large turns and ranges of entries during an upgrade, a rollback and a restore."""

import shutil
from pathlib import Path

import pytest

import muster as library
from muster.node.commands.local_cluster import ask, wait_for
from testkit import contract_agents
from testkit.contract_agents import Single
from testkit.daemons import IN_TIME_S, muster
from testkit.releases import environment

pytestmark = pytest.mark.integration


def test_a_running_agent_gets_ranges_when_the_last_host_is_upgraded(
    make_cluster, before_blobs, tmp_path
):
    cluster = make_cluster()
    first, second, old = cluster.nodes
    first.start_host()
    second.start()
    old.start(environment(before_blobs))
    cluster.wait_for_leader()
    wait_for(lambda: (found := ask(first, "programs.list")) and found.hosts, IN_TIME_S, "no hosts")
    (tmp_path / "code").mkdir()
    file = Path(shutil.copy(contract_agents.__file__, tmp_path / "code"))
    run = ("run", str(file), "--name", "talk", "--module", "contract_agents:Single")
    muster(first, *run)
    with first.client() as client:
        talk = client.agent("talk", timeout_s=120)
        talk.call(Single.fill, 0, 60)
        talk.call(Single.compact, "000010")  # a short range needs nothing new
        assert talk.call(Single.fill, 60, 60) == 111
        with pytest.raises(library.Refused, match=r"can change 63 entries.*cluster version 6"):
            talk.call(Single.compact, None)
        assert len(talk.call(Single.keys)) == 111

        assert old.stop() == 0
        old.start()

        def fills():
            try:
                return talk.call(Single.fill, 0, 1000)
            except library.Refused:
                return None

        assert wait_for(fills, 2 * IN_TIME_S, "the limits stay") == 1000
        file.write_text(f"{file.read_text()}\nVERSION = 2\n")
        muster(first, *run, "--replace")
        talk.call(Single.compact, None)
        assert talk.call(Single.keep_what_fits, [260_000, 260_000]) == []
        kept = ["000000", "tool 0", "tool 1"]
        muster(first, "backup", str(tmp_path / "backups"))
        muster(first, "rollback", "talk")
        assert talk.call(Single.keys) == kept
        muster(first, "rm", "talk")
        muster(first, "restore", str(tmp_path / "backups"), "--only", "talk")
        muster(first, "start", "talk")
        assert talk.call(Single.keys) == kept
    assert muster(old, "state", "entries", "talk", "--json").count("x" * 260_000) == 2
