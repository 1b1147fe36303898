"""A rollback says where the data of the failed version are."""

from __future__ import annotations

from msgspec.structs import replace

from simulation import test_rollouts_swarm as swarm


def test_the_note_of_a_btrfs_volume_names_no_folder_beside_it(monkeypatch):
    wiki = swarm.PROGRAMS["wiki"]
    task = replace(wiki.task, data_engine="btrfs")
    wiki = replace(wiki, task=task, data=replace(wiki.data, size_bytes=2**30))
    monkeypatch.setitem(swarm.PROGRAMS, "wiki", wiki)
    story = swarm.Story()
    story.deploy("hangs")
    story.run(30.0, lambda: story.code == 0)
    assert story.rollout.failure.note.endswith("at the path that muster data wiki shows")
