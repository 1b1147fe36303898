"""What a replacement keeps of the old host's entry."""

from argparse import Namespace

import pytest

from muster.hosts.commands.facts import Facts
from muster.hosts.commands.replacing import Replacement
from muster.scheduler.commands.waiting import NotDone
from muster_protocol.programs.records import Program, Task
from muster_protocol.programs.workloads import POSTGRES_COMMAND

FILE = """
network = "wireguard"
[hosts.b]
ssh = "b"
address = "10.74.0.2"
endpoint = "192.0.2.7"
"""
DATABASE = Program(task=Task(command=POSTGRES_COMMAND), on=("a", "b", "c"))


@pytest.mark.parametrize(("new", "endpoint"), [("b", "192.0.2.7"), ("elsewhere", "")])
def test_only_a_reinstalled_host_keeps_its_endpoint(tmp_path, new, endpoint):
    (tmp_path / "hosts.toml").write_text(FILE)
    args = Namespace(file=tmp_path / "hosts.toml", old="b", new=new, wait=1, package=None)
    replacement = Replacement(args, Namespace(context=None, facts={new: Facts(hostname="b")}))
    replacement._add_new()
    assert replacement.setup.file.hosts["b"].endpoint == endpoint


@pytest.mark.parametrize("new", ["b", "elsewhere"])
def test_a_host_with_its_own_postgresql_takes_over_no_database(tmp_path, monkeypatch, new):
    (tmp_path / "hosts.toml").write_text(FILE)
    args = Namespace(file=tmp_path / "hosts.toml", old="b", new=new, wait=1, package=None)
    replacement = Replacement(args, Namespace(context=None))
    replacement.new = new
    replacement.setup = Namespace(plan=Namespace(withholds_postgres=lambda name: name == new))
    monkeypatch.setattr(replacement, "_programs", lambda: {"db": DATABASE})
    with pytest.raises(NotDone, match=f"{new} has its own PostgreSQL, so it cannot take over db"):
        replacement._check(replacement._databases())
