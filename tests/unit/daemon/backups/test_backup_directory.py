"""The directory with the backups of many nights."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from muster.backups.commands.freshness import check_backup
from muster.store.commands import manifest as m
from muster.store.commands.contents import Contents
from muster_protocol.errors import LocalError, StorageCorrupt


def night(
    directory: Path, day: int, *, is_complete=True, cluster="a", has="", lacks="", loss=0, agents=""
) -> Path:
    """`has`, `lacks`: the blobs, one for each letter. `agents`: the damaged ones."""
    part = m.BlobPart(bytes=0, sha256="0" * 64, node="", wall=0.0, holds="")
    manifest = m.Manifest(
        is_complete=is_complete,
        cluster=cluster,
        label="muster",
        build="1",
        revision=day,
        hosts=[],
        contents=Contents(keys=0, loss_revision=loss),
        store=m.Part(bytes=0, sha256="0" * 64, node="n1", wall=day * 86_400.0),
        shared=None,
        shared_keys=0,
        volumes={},
        blobs={letter * 64: part for letter in has},
        missing={m.blob_file(letter * 64): "No space left on device" for letter in lacks}
        | ({m.AGENTS: agents} if agents else {}),
        lacks=[],
    )
    with m.staged(directory) as stage:
        written = msgspec.json.encode(manifest)
        (stage / m.MANIFEST).write_bytes(written)
        (stage / m.SUMS).write_bytes(m.sums_text(manifest, written))
        return m.publish(stage, manifest)


def test_backups_of_the_same_second_get_names_of_their_own(tmp_path: Path) -> None:
    made = [night(tmp_path, 1), night(tmp_path, 1, is_complete=False), night(tmp_path, 1)]
    assert m.backups_in(tmp_path) == made


def test_a_restore_takes_the_newest_complete_backup(tmp_path: Path) -> None:
    good = night(tmp_path, 1)
    bad = night(tmp_path, 2, is_complete=False)
    assert m.newest_in(tmp_path) == bad
    assert m.newest_in(tmp_path, prefers_complete=True) == good
    assert m.newest_in(bad, prefers_complete=True) == bad


def test_a_cluster_gets_its_own_backup_from_a_directory_that_it_shares(tmp_path: Path) -> None:
    """Staging writes its backups to the same place as production, an hour later."""
    ours, theirs = night(tmp_path, 1), night(tmp_path, 2, cluster="b")
    assert m.newest_in(tmp_path, prefers_complete=True, cluster="a") == ours
    assert m.newest_in(tmp_path, prefers_complete=True, cluster="recovered") == theirs
    night(tmp_path, 0, is_complete=False, cluster="recovered")
    assert m.newest_in(tmp_path, prefers_complete=True, cluster="recovered") == theirs
    (warning,) = m.other_clusters(tmp_path, theirs)
    assert warning.endswith(f"the newest of another one is {ours}")
    assert m.other_clusters(theirs, theirs) == []


def test_a_second_backup_is_refused_and_a_killed_one_is_removed(tmp_path: Path) -> None:
    (tmp_path / m.PARTIAL / "left").mkdir(parents=True)
    with m.staged(tmp_path) as stage:
        assert not (stage / "left").exists()
        with pytest.raises(LocalError, match="another backup"):
            night(tmp_path, 1)
        assert stage.exists()
    assert list(tmp_path.iterdir()) == []


def test_a_missing_parent_is_named(tmp_path: Path) -> None:
    with pytest.raises(LocalError, match="/mnt: create it, or mount"):
        night(tmp_path / "mnt/muster", 1)


def test_keep_deletes_no_complete_backup_for_an_incomplete_one(tmp_path: Path) -> None:
    foreign = night(tmp_path, 1, cluster="b")
    good = night(tmp_path, 2)
    first, second = (night(tmp_path, day, is_complete=False) for day in (3, 4))
    assert m.prune(second, 1) == [first]
    third, newest = night(tmp_path, 5), night(tmp_path, 0)  # the clock was set back
    assert set(m.prune(newest, 2)) == {good, second}
    assert set(tmp_path.iterdir()) == {foreign, third, newest}


def test_a_changed_manifest_or_part_is_found(tmp_path: Path) -> None:
    backup = night(tmp_path, 1)
    (backup / m.STORE).write_text("other")
    with pytest.raises(StorageCorrupt, match="checksum"):
        list(m.verified(backup / m.STORE, m.read_manifest(backup).store))
    path = backup / m.MANIFEST
    path.write_text(path.read_text().replace("n1", "n2"))
    with pytest.raises(StorageCorrupt, match="does not match"):
        m.read_manifest(backup)


def test_keep_deletes_no_newest_copy_of_a_part_that_the_new_backup_lacks(tmp_path: Path) -> None:
    older, newer = (night(tmp_path, day, is_complete=False, has="a", lacks="b") for day in (1, 2))
    empty = night(tmp_path, 3, is_complete=False, lacks="ab")
    assert m.prune(empty, 1) == [older]
    assert m.prune(night(tmp_path, 4, is_complete=False, has="a", lacks="b"), 1) == [newer, empty]


def test_keep_spares_the_last_backup_of_agents_that_have_vanished(tmp_path: Path) -> None:
    older, last = night(tmp_path, 1), night(tmp_path, 2)
    damaged = night(tmp_path, 3, is_complete=False, agents="3 unnamed agents of chat")
    first = night(tmp_path, 5, loss=4)
    assert m.prune(first, 1) == [older]
    second = night(tmp_path, 6, loss=4)
    assert m.prune(second, 1) == [first]
    newest = night(tmp_path, 8, loss=7)
    assert m.prune(newest, 1) == []
    assert m.before_losses(newest, m.read_manifest(newest)) == [last, damaged, second]


def test_the_doctor_wants_a_recent_and_complete_backup_of_this_cluster(tmp_path: Path) -> None:
    def verdict(day: int, cluster: str = "a", directory: Path = tmp_path) -> str:
        return check_backup(str(directory), cluster, wall=day * 86_400.0).verdict

    assert verdict(1) == verdict(1, directory=tmp_path / "absent") == "WARN"
    night(tmp_path, 1, is_complete=False)
    assert verdict(1) == "WARN"
    complete = night(tmp_path, 2)
    assert (verdict(3), verdict(3, "b")) == ("OK", "WARN")
    night(tmp_path, 5, is_complete=False)
    assert verdict(5) == "WARN"
    (complete / m.MANIFEST).write_text("{")
    assert verdict(3) == "WARN"
    assert check_backup(None, "a", wall=0.0).verdict == "SKIP"


def test_the_doctor_does_not_take_a_backup_from_the_future_for_a_recent_one(tmp_path: Path) -> None:
    night(tmp_path, 400)
    assert check_backup(str(tmp_path), "a", wall=30 * 86_400.0).verdict == "WARN"
    assert check_backup(str(tmp_path), "a", wall=400 * 86_400.0 - 60).verdict == "OK"
