"""What a replacement keeps of the old host's entry."""

from argparse import Namespace

import pytest

from muster.hosts.commands.facts import Facts
from muster.hosts.commands.replacing import Replacement

FILE = """
network = "wireguard"
[hosts.b]
ssh = "b"
address = "10.74.0.2"
endpoint = "192.0.2.7"
"""


@pytest.mark.parametrize(("new", "endpoint"), [("b", "192.0.2.7"), ("elsewhere", "")])
def test_only_a_reinstalled_host_keeps_its_endpoint(tmp_path, new, endpoint):
    (tmp_path / "hosts.toml").write_text(FILE)
    args = Namespace(file=tmp_path / "hosts.toml", old="b", new=new, wait=1, package=None)
    replacement = Replacement(args, Namespace(context=None, facts={new: Facts(hostname="b")}))
    replacement._add_new()
    assert replacement.setup.file.hosts["b"].endpoint == endpoint
