"""The records that describe a directory."""

from __future__ import annotations

import errno
import os
import struct

import pytest
import xxhash

from muster.volumes.channel import BLOCK, Directory, File, Hashes, Link, Other, Symlink
from muster.volumes.files import ACLS, Volume, acl_value, walk
from muster_protocol.errors import UsageError
from testkit.file_systems import set_attribute_or_skip


def test_each_path_has_a_record_after_its_folder(tmp_path):
    contents = bytes(BLOCK) + b"x"
    (tmp_path / "b").mkdir()
    (tmp_path / "b/file").write_bytes(contents)
    os.link(tmp_path / "b/file", tmp_path / "b/other")
    os.symlink("nowhere", tmp_path / "a")
    os.utime(tmp_path / "b/file", ns=(1, 2))
    os.mkfifo(tmp_path / "pipe")
    (tmp_path / os.fsdecode(b"\xff")).touch()
    found = list(Volume(tmp_path).describe())
    assert [(type(each), each.path) for each in found] == [
        (Directory, b"."),
        (Symlink, b"a"),
        (Directory, b"b"),
        (Other, b"pipe"),
        (File, b"\xff"),
        (File, b"b/file"),
        (Hashes, b"b/file"),
        (Link, b"b/other"),
    ]
    file, hashes, link = found[-3:]
    assert (file.size, file.meta.mtime_ns) == (len(contents), 2)
    assert hashes.data == b"".join(map(xxhash.xxh3_128_digest, (bytes(BLOCK), b"x")))
    assert link.target == b"b/file"
    assert found[1].target == b"nowhere"


def test_the_names_in_an_access_list_become_numbers_again(tmp_path):
    """An entry for the owner, for the user `daemon`, for the group, a mask, and for others."""
    entries = [(1, 6, -1), (2, 4, 1), (4, 4, -1), (8, 4, 54321), (0x10, 4, -1), (0x20, 0, -1)]
    value = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *each) for each in entries)
    set_attribute_or_skip(tmp_path, ACLS[1], value)
    set_attribute_or_skip(tmp_path, "user.note", b"x")
    (top,) = Volume(tmp_path).describe()
    assert top.meta.attributes == {"user.note": b"x"}
    assert top.meta.acls[ACLS[1]][1:4] == ((2, 4, "daemon"), (4, 4, ""), (8, 4, "54321"))
    assert acl_value(top.meta.acls[ACLS[1]]) == value
    with pytest.raises(UsageError, match="no user or group nobody-here"):
        acl_value(((2, 4, "nobody-here"),))


def test_rights_of_other_users_do_not_travel(tmp_path):
    file = tmp_path / "file"
    file.touch()
    file.chmod(0o6755)
    tmp_path.chmod(0o2755)
    assert [each.meta.mode for each in Volume(tmp_path).describe()] == [0o2755, 0o755]


def test_another_file_system_is_refused():
    """A user may not be allowed to read all other folders of /dev."""
    if not os.path.ismount("/dev/pts"):
        pytest.skip("needs a file system that is mounted at /dev/pts")
    with pytest.raises(UsageError, match=r"/dev/.* is another file system"):
        list(walk(b"/dev", skipped=(errno.ENOENT, errno.EACCES)))
