"""A volume as a tar archive, packed and unpacked. GNU tar and `diff` check it."""

from __future__ import annotations

import io
import os
import pwd
import subprocess
import tarfile
from functools import partial
from pathlib import Path
from random import Random

import pytest

from muster.volumes import live
from muster.volumes.archives.pack import pack
from muster.volumes.archives.plain_headers import Template
from muster.volumes.archives.symlinks import symlinks_in
from muster.volumes.archives.unpack import unpack
from muster.volumes.archives.volumes import replace_volume
from muster.volumes.channel import Data, End, File, Gone
from muster.volumes.files import ACLS, Volume, acl_value
from muster.volumes.files_engine import FilesEngine
from muster.volumes.manifest import Manifest
from muster.volumes.messages import Begin
from muster.volumes.metadata import VolumeMetadata, VolumeState
from muster.volumes.replica import store_snapshot
from muster.volumes.seal import Seal
from muster_protocol.errors import LocalError, MusterError
from muster_protocol.programs.records import LIVE, VolumeVersion
from testkit.file_systems import counts_blocks, set_attribute_or_skip

ONE = ["/srv/wiki"]
ACL = acl_value(((1, 6, ""), (2, 4, "nobody"), (4, 0, ""), (16, 4, ""), (32, 0, "")))
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to give files away")


@pytest.fixture
def wiki(tmp_path: Path) -> Path:
    """A directory with all that a replica can have."""
    top = tmp_path / "wiki"
    (top / "pages/empty").mkdir(parents=True)
    (top / "pages/home").write_text("hello")
    set_attribute_or_skip(top / "pages/home", "user.a=b%", b"\xff\0\n")
    set_attribute_or_skip(top / "pages/home", ACLS[0], ACL)
    (top / "same").hardlink_to(top / "pages/home")
    (top / "link").symlink_to("pages/home")
    (top / os.fsdecode(b"\xff\n" + b"long" * 40)).write_bytes(os.urandom(600_000))
    with (top / "sparse").open("wb") as file:
        file.seek(2**22)
        file.write(b"middle")
        file.truncate(2**23)
    with (top / "hole").open("wb") as file:
        file.truncate(2**20)
    return top


@pytest.fixture
def metadata(tmp_path: Path) -> VolumeMetadata:
    """A replica that an import would replace."""
    (tmp_path / "there").mkdir()
    (tmp_path / "there/former").write_text("former")
    made = VolumeMetadata(tmp_path / "there")
    with made.locked():
        made.write(VolumeState(mark=VolumeVersion(7, 1), wall=5.0))
    return made


def packed(*directories: Path, declared: list[str] = ONE) -> bytes:
    return b"".join(pack(Volume(*directories), declared))


def tar(*words: str | Path, stdin: bytes = b"") -> bytes:
    """Names that are no UTF-8 have the keyword `hdrcharset`, which GNU tar does not need."""
    command = ["tar", "--warning=no-unknown-keyword", "--xattrs", "--acls", "--file=-", *words]
    done = subprocess.run(command, input=stdin, capture_output=True, check=True)
    assert done.stderr == b""
    return done.stdout


def assert_alike(wiki: Path, other: Path) -> None:
    subprocess.run(["diff", "--recursive", "--no-dereference", wiki, other], check=True)
    home = other / "pages/home"
    assert home.samefile(other / "same")
    assert home.stat().st_mtime_ns == (wiki / "pages/home").stat().st_mtime_ns
    assert home.stat().st_mode == (wiki / "pages/home").stat().st_mode
    assert (os.getxattr(home, "user.a=b%"), os.getxattr(home, ACLS[0])) == (b"\xff\0\n", ACL)
    if counts_blocks(other.parent):
        assert (other / "sparse").stat().st_blocks + (other / "hole").stat().st_blocks < 200


def assert_untouched(metadata: VolumeMetadata) -> None:
    assert [each.name for each in metadata.directory.iterdir()] == ["former"]
    assert [each.name for each in metadata.name.iterdir()] == ["mark"]
    assert metadata.read().mark == VolumeVersion(7, 1)


def archive_of(*members: dict) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for fields in members:
            member = tarfile.TarInfo()
            for name, value in fields.items():
                setattr(member, name, value)
            archive.addfile(member)
    return buffer.getvalue()


def test_gnu_tar_unpacks_an_export(wiki: Path, tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    tar("-xp", "-C", tmp_path / "out", stdin=packed(wiki))
    assert_alike(wiki, tmp_path / "out")


def test_an_export_comes_back_and_the_former_files_are_kept(
    wiki: Path, metadata: VolumeMetadata
) -> None:
    replace_volume(metadata, [packed(wiki)], ONE, Begin())
    assert_alike(wiki, metadata.directory)
    assert metadata.read() == VolumeState()
    (former,) = metadata.aside()
    assert (Path(former.path) / "former").read_text() == "former"


def test_an_archive_of_release_0_3_comes_back(wiki: Path, metadata: VolumeMetadata) -> None:
    replace_volume(metadata, [tar("--create", "--sparse", "-C", wiki, ".")], ONE, Begin())
    assert_alike(wiki, metadata.directory)


def test_equal_files_give_equal_archives(wiki: Path) -> None:
    assert packed(wiki) == packed(wiki)


def test_several_directories_go_by_their_paths(wiki: Path, tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    (tmp_path / "conf/ini").write_text("ini")
    archive = packed(tmp_path / "conf", wiki, declared=["/srv/conf", "/srv/wiki"])
    assert b"srv/conf/ini\n" in tar("--list", stdin=archive)
    both = VolumeMetadata(tmp_path / "a", tmp_path / "b")
    replace_volume(both, [archive], ["/srv/wiki", "/srv/conf"], Begin())
    assert_alike(wiki, tmp_path / "a")
    assert (tmp_path / "b/ini").read_text() == "ini"
    with pytest.raises(LocalError, match="has /srv/conf, /srv/wiki, but the program has /srv/wiki"):
        list(unpack([archive], ONE))


def test_an_archive_that_is_cut_at_any_block_is_refused(
    tmp_path: Path, metadata: VolumeMetadata
) -> None:
    (tmp_path / "few").mkdir()
    for name in "ab":
        (tmp_path / "few" / name).write_bytes(bytes(1024))
    archive = packed(tmp_path / "few")
    for end in range(0, len(archive), 256):
        with pytest.raises(LocalError, match="cut short"):
            replace_volume(metadata, [archive[:end]], ONE, Begin())
    assert_untouched(metadata)


@pytest.mark.parametrize("damage", [b"x" * 512, bytes(512), bytes(1024)])
def test_a_damaged_header_is_not_the_end(damage: bytes) -> None:
    archive = archive_of(*({"name": name} for name in "abcd"))
    with pytest.raises(LocalError):
        list(unpack([archive[:512], damage, archive[512 + len(damage) :]], ONE))


def test_a_sparse_file_with_more_than_8_gib_of_data_is_read() -> None:
    """Its size is then in a pax header, too."""
    member = tarfile.TarInfo("x")
    listing = b"1\n4096\n512\n".ljust(512, b"\0")
    sparse = {"major": "1", "minor": "0", "name": "disk", "realsize": "9000"}
    member.pax_headers = {f"GNU.sparse.{k}": v for k, v in sparse.items()} | {"size": "1024"}
    parts = [member.tobuf(), listing, b"d" * 512, archive_of({"name": "next"})]
    records = list(unpack(parts, ONE))
    assert Data(b"disk", 4096, b"d" * 512) in records
    assert [(e.path, e.size) for e in records if isinstance(e, File)] == [
        (b"disk", 9000),
        (b"next", 0),
    ]


@pytest.mark.parametrize(
    "members",
    [
        [{"name": "../outside"}],
        [{"name": "up", "type": tarfile.SYMTYPE, "linkname": "../.."}, {"name": "up/outside"}],
        [{"name": "mark", "type": tarfile.LNKTYPE, "linkname": "../mark"}],
        [{"name": ".", "type": tarfile.SYMTYPE, "linkname": ".."}],
        [{"name": "null", "type": tarfile.CHRTYPE}],
    ],
)
def test_an_archive_stays_inside_the_volume(members: list[dict], metadata: VolumeMetadata) -> None:
    with pytest.raises((MusterError, NotADirectoryError)):
        replace_volume(metadata, [archive_of(*members)], ONE, Begin())
    assert_untouched(metadata)
    assert not (metadata.directory.parent / "outside").exists()


def test_an_archive_brings_no_privileges(metadata: VolumeMetadata) -> None:
    capability = {"SCHILY.xattr.security.capability": "\1\0\0\2" + "\0" * 16}
    archive = archive_of({"name": "tool", "mode": 0o6755, "pax_headers": capability})
    replace_volume(metadata, [archive], ONE, Begin())
    assert (metadata.directory / "tool").stat().st_mode & 0o7777 == 0o755
    assert "security.capability" not in os.listxattr(metadata.directory / "tool")


@needs_root
def test_owners_go_by_name_but_by_number_for_containers(metadata: VolumeMetadata) -> None:
    archive = archive_of({"name": "db", "uname": "nobody", "uid": 999})
    with pytest.raises(LocalError, match="takes no files of user nobody"):
        replace_volume(metadata, [archive], ONE, Begin(users=("daemon",)))
    assert_untouched(metadata)
    replace_volume(metadata, [archive], ONE, Begin(users=("nobody",)))
    assert (metadata.directory / "db").stat().st_uid == pwd.getpwnam("nobody").pw_uid
    replace_volume(metadata, [archive], ONE, Begin(is_numeric=True))
    assert (metadata.directory / "db").stat().st_uid == 999


def test_an_export_gets_no_end_if_a_file_changes_meanwhile(wiki: Path) -> None:
    parts = pack(Volume(wiki), ONE)
    next(part for part in parts if part == b"hello")
    (wiki / "pages/home").write_text("changed")
    with pytest.raises(LocalError, match="changed its files"):
        list(parts)


def test_no_snapshot_fills_the_disk_of_a_running_program(
    metadata: VolumeMetadata, monkeypatch: pytest.MonkeyPatch
) -> None:
    metadata.write(VolumeState(mark=VolumeVersion(8, LIVE)))
    monkeypatch.setattr(live, "RESERVE_BYTES", 2**60)
    with (
        pytest.raises(LocalError, match="a snapshot needs"),
        live.live_snapshot(metadata, os.getpid(), is_numeric=False),
    ):
        pass
    assert [each.name for each in metadata.name.iterdir()] == ["mark"]


def test_only_a_stage_that_nobody_uses_is_removed(metadata: VolumeMetadata) -> None:
    with metadata.locked(), metadata.stages():
        VolumeMetadata(metadata.directory).remove_stale_stages()
        assert (metadata.name / "stage").exists()
    (metadata.name / "stage/left").mkdir(parents=True)
    metadata.remove_stale_stages()
    assert_untouched(metadata)


def snapshot(metadata, at_least):
    return FilesEngine(metadata, Begin()).reading(at_least, None)


def test_an_export_has_the_newest_whole_snapshot(metadata: VolumeMetadata) -> None:
    """It may have arrived, and not be in the files yet."""
    store_snapshot(metadata, [Gone(b"former")], partial(End, VolumeVersion(8, 1), 6.0))
    with (
        VolumeMetadata(metadata.directory).locked(),
        snapshot(metadata, VolumeVersion(8, 1)) as (_, wall),
    ):  # as a receiver does
        assert (wall, list(metadata.directory.iterdir())) == (6.0, [])
    with pytest.raises(LocalError, match="not the newest"), snapshot(metadata, VolumeVersion(8, 2)):
        pass


def test_a_sealed_volume_that_is_damaged_is_not_exported(metadata: VolumeMetadata) -> None:
    """The seal has the present stamps, and the digest of other contents."""
    final = VolumeVersion(7, LIVE)
    stamps = Manifest(metadata.directories, is_numeric=False).read().stamps
    facts = {"is_numeric": False, "is_original": False, "edits": 0, "verified": 5.0}
    with metadata.locked():
        metadata.write(VolumeState(mark=final, wall=5.0))
        metadata.write_seal(Seal(mark=final, digest="other", stamps=stamps, **facts))
    with pytest.raises(LocalError, match="without a time stamp"), snapshot(metadata, final):
        pass


@pytest.mark.parametrize("seed", range(3))
def test_the_fast_headers_equal_those_of_tarfile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    chance = Random(seed)
    for length in range(75, 125):
        letters = chance.choice(("ab ", "a\n=", "aaaaaaaä", "a\udcff"))
        name = "".join(chance.choices(letters, k=length)).encode(errors="surrogateescape")
        file = tmp_path / os.fsdecode(name)
        file.write_bytes(chance.randbytes(chance.choice((0, 1, 511, 512, 5000))))
        if not os.geteuid():
            os.chown(file, chance.choice((0, 1, 4321)), chance.choice((0, 1)))
        file.chmod(chance.choice((0o400, 0o644, 0o4755)))
        os.utime(file, ns=(0, chance.choice((0, -5, 9 * 10**18, chance.randrange(2 * 10**18)))))
    fast = packed(tmp_path)
    asked = []
    monkeypatch.setattr(Template, "headers", lambda *fields: asked.append(fields) or b"")
    assert packed(tmp_path) == fast
    assert asked


def test_links_are_found_but_not_those_in_an_archive_in_the_volume(
    wiki: Path, tmp_path: Path
) -> None:
    (wiki / "inner.tar").write_bytes(packed(wiki))
    (wiki / "pages/far").symlink_to("/x" * 200)
    (tmp_path / "conf").mkdir()
    declared = ["/srv/conf", *ONE]
    archive = tmp_path / "all.tar"
    archive.write_bytes(packed(tmp_path / "conf", wiki, declared=declared))
    links = {each.path: each.target for each in symlinks_in(archive, declared)}
    assert links == {b"/1/link": b"pages/home", b"/1/pages/far": b"/x" * 200}
    os.truncate(archive, archive.stat().st_size // 2)
    with pytest.raises(LocalError, match="cut short"):
        symlinks_in(archive, declared)


def test_a_link_is_found_behind_a_file_whose_size_is_a_pax_record(tmp_path: Path) -> None:
    """Files of 8 GiB have such a record."""
    top = {"name": ".", "type": tarfile.DIRTYPE}
    large = tarfile.TarInfo("large")
    large.pax_headers = {"comment": "\n10 size=1", "size": "1000"}
    link = archive_of({"name": "link", "type": tarfile.SYMTYPE, "linkname": "/x"})
    (tmp_path / "a.tar").write_bytes(archive_of(top)[:512] + large.tobuf() + b"2" * 1024 + link)
    assert [each.target for each in symlinks_in(tmp_path / "a.tar", ONE)] == [b"/x"]
