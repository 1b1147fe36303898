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
