"""Streams that are wrong although neither btrfs program reports an error."""

from __future__ import annotations

import ctypes
import fcntl
import os

import pytest

from muster.volumes.btrfs import changes, send, subvolumes, wire
from muster.volumes.channel import Channel
from testkit.engines import three_hosts
from testkit.volumes import differences

pytestmark = pytest.mark.slow

MIB = 2**20
PAGE = 8192


@pytest.fixture
def hosts(tmp_path):
    with three_hosts(tmp_path, "btrfs") as hosts:
        hosts[0].prepare(1)
        yield hosts


def top_of(host):
    (top,) = host.folder.glob("run/muster-volumes/*")
    return top


def write_in_small_extents(path, contents):
    start_writeback = ctypes.CDLL(None).sync_file_range
    with path.open("wb", buffering=0) as file:
        for offset in range(0, len(contents), PAGE):
            file.write(contents[offset : offset + PAGE])
            start_writeback(file.fileno(), ctypes.c_long(offset), ctypes.c_long(PAGE), 2)


def test_a_snapshot_is_read_correctly_while_it_is_sent(hosts, monkeypatch):
    """A pipe holds on to cached pages, as any reader does for a moment."""
    a, b, _ = hosts
    contents = os.urandom(8 * MIB)
    offsets = range(MIB, 8 * MIB, MIB // 2)
    write_in_small_extents(a.data / "log", contents)
    output, pipe = os.pipe()
    fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, MIB)
    held = []
    put = Channel.put

    def read_meanwhile(channel, message):
        if isinstance(message, wire.Chunk) and not held:
            (path,) = top_of(a).glob("snapshots/*/data/log")
            with path.open("rb") as file:
                file.read()
                held.extend(os.splice(file.fileno(), pipe, PAGE, offset) for offset in offsets)
        put(channel, message)

    monkeypatch.setattr(Channel, "put", read_meanwhile)
    with a.to(b, 1) as connection, open(output, "rb") as reader:
        connection.snapshot()
        os.close(pipe)
        assert not [each for each in offsets if reader.read(PAGE) != contents[each : each + PAGE]]
    assert not differences(a.files(), b.exported())


def test_the_copy_of_a_killed_sender_is_deleted(hosts):
    a, b, _ = hosts
    (top_of(a) / "sending-1").mkdir()
    subvolumes.snapshot(top_of(a) / "live", top_of(a) / "sending-1/name", read_only=True)
    with a.to(b, 1) as connection:
        connection.snapshot()
    a.prepare(2)
    assert sorted(each.name for each in top_of(a).iterdir()) == ["live", "snapshots"]


def overwrite(path):
    with path.open("r+b") as file:
        file.seek(PAGE)
        file.write(b"wrong")


@pytest.mark.parametrize(
    ("name", "damage", "is_final"),
    [
        ("table", overwrite, True),
        ("table", lambda path: os.truncate(path, MIB + 1), False),
        ("folder/small\nfile", lambda path: path.write_text("OLD"), False),
        ("moved", lambda path: path.rename(path.with_name("resting")), False),
    ],
)
def test_an_increment_that_arrives_wrong_is_repaired_before_it_counts(
    hosts, monkeypatch, name, damage, is_final
):
    a, b, _ = hosts
    (a.data / "table").write_bytes(os.urandom(MIB))
    (a.data / "resting").write_text("unchanged")
    first_difference = changes.first_difference

    def with_damage(snapshot, expected):
        damaged = top_of(b) / "damaged"
        if not damaged.exists():
            subvolumes.snapshot(snapshot, damaged, read_only=False)
            damage(damaged / "data" / name)
        return first_difference(damaged, expected)

    with a.to(b, 1) as connection:
        connection.verify()
        with (a.data / "table").open("r+b") as file:
            file.write(os.urandom(2 * PAGE))
        (a.data / "folder").mkdir()
        (a.data / "folder/small\nfile").write_text("new")
        (a.data / "resting").rename(a.data / "moved")
        monkeypatch.setattr(changes, "first_difference", with_damage)
        report = connection.finish() if is_final else connection.snapshot()
    assert report.repairs == 1
    assert f"db/{name.splitlines()[0]}" in report.repaired
    assert not differences(a.files(), b.exported())


def without_the_changed_page(chunks):
    """A stream has a header of 17 bytes, and each command begins with its length."""
    stream = b"".join(chunks)
    yield stream[:17]
    stream = stream[17:]
    while stream:
        length = 10 + int.from_bytes(stream[:4], "little")
        if b"changed" not in stream[:length]:
            yield stream[:length]
        stream = stream[length:]


def test_a_write_that_is_missing_from_a_valid_stream_is_noticed(hosts, monkeypatch):
    a, b, _ = hosts
    (a.data / "one").write_bytes(os.urandom(PAGE))

    with a.to(b, 1) as connection:
        connection.verify()
        with (a.data / "one").open("r+b") as file:
            file.write(b"changed")
        monkeypatch.setattr(send, "with_reopened_files", without_the_changed_page)
        assert "db/one" in connection.snapshot().repaired
    assert not differences(a.files(), b.exported())


def test_an_increment_is_checked_by_reading_only_what_has_changed(hosts):
    a, _, _ = hosts
    top = top_of(a)
    for number in range(500):
        (a.data / f"file-{number}").write_bytes(os.urandom(PAGE * 4))
    subvolumes.snapshot(top / "live", top / "1", read_only=True)
    overwrite(a.data / "file-250")
    with (a.data / "reserved").open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, 10 * MIB)
    with (a.data / "deleted").open("wb"):
        (a.data / "deleted").unlink()
        subvolumes.snapshot(top / "live", top / "2", read_only=True)
    found = [each for batch in changes.between(top / "1", top / "2") for each in batch]
    assert [(each.path, each.ranges) for each in found] == [
        (b"data/file-250", [(PAGE, os.sysconf("SC_PAGE_SIZE"))]),
        (b"data/reserved", []),
    ]
