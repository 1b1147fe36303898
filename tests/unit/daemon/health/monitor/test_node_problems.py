"""The problems that a node finds by itself."""

from __future__ import annotations

from types import SimpleNamespace

from muster.health.monitor.node_problems import _of_host
from testkit.fake_node import FakeNode


def test_refused_settings_name_the_file_to_check() -> None:
    """Without it, `muster config check` looks for the file of the system's node."""
    node = FakeNode(
        name="n2",
        disk_space=SimpleNamespace(problem=""),
        refused_reload="/srv/n2/muster.toml:5: node.prot: unknown setting\nand another line",
        config_path="/srv/n2/muster.toml",
        clock=SimpleNamespace(wall=lambda: 5.0),
    )
    (problem,) = _of_host(node)
    assert problem.next == "on n2: muster config check /srv/n2/muster.toml"
