"""An artifact from the client's files to the host's, without a cluster."""

from __future__ import annotations

import io
import os
import random
import shutil
import subprocess
import tarfile
from pathlib import Path

import pytest

import muster
from muster.client._blob_channel import NoSpace
from muster.scheduler.commands.artifact_archive import ArtifactArchive
from muster.testing import use_artifacts
from muster.worker.artifacts import unpacking
from muster.worker.artifacts.orders import Exit, Order
from muster.worker.artifacts.verifying import verify
from muster_protocol.errors import UsageError
from muster_protocol.programs.records import Artifact, Task
from muster_protocol.programs.rules.artifacts import why_no_artifacts
from testkit import commandline

NAMES = ("a", ".hidden", "with space", "ü", "x" * 150, "new\nline", os.fsdecode(b"\xff"))


def packed(path):
    archive = ArtifactArchive(str(path))
    content = b"".join(archive.chunks())
    assert len(content) == archive.size
    return content


def order_for(directory, size=0):
    return Order(
        socket="", node="n1", owner="app", digest="", size=size, is_code=False,
        stage=f"{directory}/blobs/.stage", target=f"{directory}/blobs/app", uid=os.geteuid(),
    )  # fmt: skip


def verified(content, directory):
    """`content`: None if no copy is reachable."""

    def download(consume):
        if content is None:
            raise ConnectionError("no copy")
        consume(io.BufferedReader(io.BytesIO(content)))

    return verify(order_for(directory), download)


def unpacked(content, directory, *, size=0):
    order = order_for(directory, size or len(content))
    unpacking.unpack(order, io.BytesIO(content), report=print)
    unpacking.publish(order)
    return Path(order.target, "files")


@pytest.mark.parametrize("seed", range(10))
def test_a_random_tree_arrives_as_tar_unpacks_it(tmp_path, seed):
    rng = random.Random(seed)
    source = tmp_path / "source"
    source.mkdir()
    folders = [source]
    for number in range(30):
        path = rng.choice(folders) / f"{rng.choice(NAMES)}{number}"
        if rng.random() < 0.3:  # a link out of the tree
            path.symlink_to(tmp_path / str(number))
            path = path.resolve()
        if rng.random() < 0.3:
            path.mkdir()
            folders.append(path)
        else:
            path.write_bytes(rng.randbytes(rng.choice((0, 1, 511, 512, 513, 2**20 + 1))))
            path.chmod(rng.choice((0o600, 0o755)))
    content = packed(source)
    (tmp_path / "tar").mkdir()
    subprocess.run(["tar", "-xC", tmp_path / "tar"], input=content, check=True)
    for copy in (unpacked(content, tmp_path), tmp_path / "tar"):
        subprocess.run(["diff", "-r", source, copy], check=True)
        assert packed(copy) == content  # with other times and modes, and without links


@pytest.mark.parametrize(
    ("script", "option", "reason"),
    [
        ("true", "m=w", "w: No such file"),
        ("mkdir w", "m=w", "w has no files"),
        ("mkdir w; ln -s gone w/a", "m=w", "a link to gone, which does not exist"),
        ("mkdir w; ln -s . w/a", "m=w", "a directory that contains it"),
        ("mkfifo w", "m=w", "neither a regular file"),
        ("truncate -s 30G w", "m=w", "10 GiB over the limit of 20 GiB"),
        ("truncate -s 20G w", "m=w", "KiB over the limit of 20 GiB, which includes a header"),
        ("touch w", "m=", "no name of a file"),
        ("touch w", "a/b=w", "no name for an artifact"),
        ("touch w", "a-b=w --artifact A_b=w", "would set MUSTER_ARTIFACT_A_B"),
    ],
)
def test_a_bad_artifact_is_refused_in_one_line(tmp_path, monkeypatch, script, option, reason):
    monkeypatch.chdir(tmp_path)
    subprocess.run(["sh", "-c", script], check=True)
    done = commandline.muster(*f"--socket none run --name a --artifact {option} -- true".split())
    assert (done.code, done.stderr.count("\n")) == (2, 1)
    assert reason in done.stderr


MODEL = {"m": Artifact(digest="0" * 64)}


@pytest.mark.parametrize(
    ("task", "reason"),
    [
        (Task(unit="a", artifacts=MODEL), "only a command"),
        (Task(members=(Task(unit="a"),), artifacts=MODEL), "only a command"),
        (Task(members=(Task(artifacts=MODEL),), artifacts=MODEL), "two artifacts"),
        (Task(artifacts=MODEL, environment={"MUSTER_ARTIFACT_M": ""}), "out of `env`"),
        (Task(artifacts={"m": Artifact(digest="0" * 64, file="..")}), "without a directory"),
        (Task(artifacts={str(n): MODEL["m"] for n in range(33)}), "at most 32"),
    ],
)
def test_the_daemon_refuses_artifacts_that_cannot_work(task, reason):
    assert reason in why_no_artifacts(task)


def test_a_file_that_changes_during_the_upload_is_named(tmp_path):
    (tmp_path / "checkpoint").write_text("1")
    archive = ArtifactArchive(str(tmp_path))
    (tmp_path / "checkpoint").write_text("12")
    with pytest.raises(UsageError, match="checkpoint has changed"):
        list(archive.chunks())


def test_ignored_files_are_left_out(tmp_path):
    (tmp_path / "w/.git").mkdir(parents=True)
    (tmp_path / "w/.musterignore").write_text(".git/")
    files = unpacked(packed(tmp_path / "w"), tmp_path)
    assert [each.name for each in files.iterdir()] == [".musterignore"]


@pytest.mark.parametrize(
    ("name", "kind"),
    [("../../../out", tarfile.REGTYPE), ("{}/out", tarfile.REGTYPE), ("out", tarfile.SYMTYPE)],
)
def test_a_host_writes_only_plain_files_inside_the_artifact(tmp_path, name, kind):
    info = tarfile.TarInfo(name.format(tmp_path))
    info.type = kind
    with pytest.raises(tarfile.TarError, match=r"leaves its directory|neither a regular"):
        unpacked(info.tobuf() + bytes(1024), tmp_path)
    assert not list(tmp_path.rglob("out"))


def test_a_host_without_space_names_both_sizes(tmp_path):
    with pytest.raises(NoSpace, match=r"it needs [\d.,]+ .iB, and n1 has [\d.,]+ .iB left"):
        unpacked(b"", tmp_path, size=2 * shutil.disk_usage(tmp_path).total)


def test_a_large_file_is_synced_in_steps(tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(os, "fdatasync", lambda file: sizes.append(os.fstat(file).st_size >> 20))
    (tmp_path / "w").write_bytes(bytes(30 * 2**20))
    unpacked(packed(tmp_path / "w"), tmp_path)
    assert sizes[:3] == [7, 15, 23]


def test_local_artifacts_last_for_their_block(tmp_path):
    with use_artifacts(base_model=tmp_path):
        with use_artifacts(base_model=tmp_path.parent):
            assert muster.artifact("base-model") == tmp_path.parent
        assert muster.artifact("base-model") == tmp_path
    with pytest.raises(UsageError, match="--artifact base-model=PATH"):
        muster.artifact("base-model")


@pytest.fixture
def tree(tmp_path):
    """The archive of a directory with all kinds of links."""
    script = """
        mkdir -p w/.bin w/lib/empty w/ignored; cd w; echo ignored/ >.musterignore
        echo 1 >lib/tool; chmod u+x lib/tool; echo 2 >ignored/a; echo 3 >../out
        ln -s ../lib/tool .bin/tool; ln -s lib alias; ln -s ignored/a a; ln -s ../out out
    """
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    (tmp_path / "w" / NAMES[-1]).write_text("4")
    return packed(tmp_path / "w")


def test_links_within_an_artifact_stay_and_are_copies_for_earlier_releases(tree, tmp_path):
    files = unpacked(tree, tmp_path)
    assert (files / ".bin/tool").readlink() == Path("../lib/tool")
    assert (files / "alias").readlink() == Path("lib")
    assert (files / "a").read_text() + (files / "out").read_text() == "2\n3\n"
    with tarfile.open(fileobj=io.BytesIO(tree)) as archive:
        assert all(each.isfile() or each.isdir() for each in archive)
        assert archive.extractfile("./alias/tool").read() == b"1\n"


@pytest.mark.parametrize("target", ["../out", "/out"])
def test_a_host_makes_no_link_that_leaves_the_artifact(tmp_path, target):
    info = tarfile.TarInfo("link")
    info.linkname = target
    with pytest.raises(tarfile.TarError, match="leaves its directory"):
        unpacked(info.tobuf() + bytes(1024), tmp_path)


@pytest.mark.parametrize("was_checked", [False, True])
@pytest.mark.parametrize(
    "damage",
    [
        "chmod u+w a; echo 9 >a",
        "chmod a-x lib/tool",
        "rm -rf lib",
        "rm -f a; mkdir a",
        "ln -sfn .bin alias",
        "mv lib ../moved; ln -s ../moved lib",
    ],
)
def test_damaged_files_are_replaced_and_the_others_stay(tree, tmp_path, damage, was_checked):
    files = unpacked(tree, tmp_path)
    intact = (files / "out").stat().st_ino
    if was_checked:
        assert verified(tree, tmp_path) == (Exit.OK, "")
    subprocess.run(["sh", "-ec", damage], cwd=files, check=True)
    assert verified(tree, tmp_path)[0] is Exit.REPAIRED
    assert (packed(files), (files / "out").stat().st_ino) == (tree, intact)
    assert verified(None, tmp_path) == (Exit.OK, "")


def test_damage_is_named_without_a_copy_and_wrong_checksums_are_no_damage(tree, tmp_path):
    files = unpacked(tree, tmp_path)
    files.with_name("checksums").write_text('{"a": "file 0"}')
    assert verified(tree, tmp_path) == (Exit.OK, "")
    (files / "a").unlink()
    reason = "cannot replace the damaged file 'a': no copy"
    assert verified(None, tmp_path) == (Exit.DAMAGED, reason)


def test_a_repair_follows_no_link_in_place_of_the_files(tree, tmp_path):
    files = unpacked(tree, tmp_path)
    files.symlink_to(files.rename(tmp_path / "elsewhere"))
    with pytest.raises(OSError, match="symbolic links"):
        verified(tree, tmp_path)
