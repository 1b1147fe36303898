"""Who gets the GPUs: the stories in `gpus.txt`."""

from __future__ import annotations

from pathlib import Path

import pytest

from testkit import stories
from unit.protocol.scheduler.test_leader import Cluster

STORIES = Path(__file__).with_name("gpus.txt")


@pytest.mark.parametrize("title", stories.titles(STORIES))
def test_a_leader_with_gpus(title: str) -> None:
    stories.check(STORIES, title, Cluster)


def test_hosts_with_too_few_gpus_get_replicas_only_while_no_other_host_can() -> None:
    """b has an older worker."""
    cluster = Cluster()
    for event in ("hosts a b c d", "a gpus 2", "c gpus 1", "leader", "run db gpus=2 data=db"):
        cluster.play(event, 0.0)

    def receivers(at: float) -> list[str]:
        cluster.wait(at)
        hosts = cluster._by_name
        return [name for name, host in hosts.items() if host.node in hosts["a"].sends["db"].to]

    assert receivers(10.0) == ["c"]
    cluster.play("d gpus 2", 10.0)
    assert receivers(20.0) == ["d"]
