"""The btrfs engine beyond the contract: increments, damage, retention and space."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import time
from random import Random

import pytest
from msgspec.structs import replace

from muster.node.commands.local_cluster import wait_for
from muster.volumes.btrfs import wire
from muster.volumes.btrfs.catalog import DAY_S, HOUR_S, Catalog, Snapshot
from muster.volumes.btrfs.chunks import allocation
from muster.volumes.btrfs.owners import why_unequal
from muster.volumes.btrfs.upkeep import Upkeep
from muster.volumes.channel import Channel
from muster_protocol.programs.records import LIVE, VolumeVersion
from testkit.engines import IMAGE_BYTES, three_hosts
from testkit.volumes import differences

pytestmark = pytest.mark.slow

MIB = 2**20


@pytest.fixture
def hosts(tmp_path):
    with three_hosts(tmp_path, "btrfs") as hosts:
        hosts[0].prepare(1)
        (hosts[0].data / "file").write_bytes(os.urandom(MIB))
        yield hosts


@pytest.fixture
def sent(monkeypatch):
    """The sizes of all chunks that go over the connections."""
    sizes = []
    put = Channel.put

    def count(channel, message):
        sizes.append(len(message.data) if isinstance(message, wire.Chunk) else 0)
        put(channel, message)

    monkeypatch.setattr(Channel, "put", count)
    return sizes


def btrfs(*arguments):
    subprocess.run(["btrfs", "--quiet", *arguments], check=True)


def snapshots(host):
    return sorted(host.folder.glob("run/muster-volumes/*/snapshots/*"))


def tend(host, *, new_hour=False):
    with host.stored() as engine, contextlib.closing(Upkeep(engine.store, host.begin())) as upkeep:
        with engine.store.edited() as catalog:
            catalog.retained_wall -= HOUR_S * new_hour
        return upkeep.tend_live(os.getpid())


def flip_a_byte(host, contents):
    host.reboot()
    with (host.folder / ".db.muster/btrfs.img").open("r+b") as image:
        image.seek(image.read().index(contents[:64]))
        image.write(bytes([contents[0] ^ 1]))


def test_no_snapshot_is_taken_without_a_change(hosts):
    a, b, _ = hosts
    with a.to(b, 1) as connection:
        first, second = connection.snapshot(), connection.snapshot()
    assert len(snapshots(a)) == 1
    assert (second.pause_s, second.wall > first.wall) == (0, True)


@pytest.mark.parametrize("seed", range(3))
def test_after_a_failover_each_host_gets_only_the_changes(hosts, sent, seed):
    a, b, c = hosts
    with a.to(b, 1) as to_b, a.to(c, 1) as to_c:
        for number, connection in enumerate([to_b, to_c, *Random(seed).choices([to_b, to_c], k=7)]):
            (a.data / "counter").write_text(str(number))
            connection.snapshot()
            tend(a)
    mark = b.look().mark
    b.prepare(2)
    subprocess.run(["cp", "--reflink=always", b.data / "file", b.data / "clone"], check=True)
    sent.clear()
    for other in (c, a):
        with b.to(other, 2, lost=((mark, VolumeVersion(1, LIVE)),)) as connection:
            assert not connection.snapshot().repairs
        assert other.exported() == b.files()
        tend(b)
    assert sum(sent) < MIB / 10


def test_two_files_that_have_one_path_in_turn_get_their_own_contents(hosts):
    a, b, _ = hosts
    folder = a.data / "current"
    folder.mkdir()
    (a.data / "file").rename(folder / "log")  # a stream takes the older inode first
    with a.to(b, 1) as connection:
        connection.snapshot()
        (folder / "log").write_bytes(os.urandom(MIB))
        folder.rename(a.data / "previous")
        folder.mkdir()
        (folder / "log").write_text("new")
        assert not connection.finish().repairs
    assert not differences(a.files(), b.exported())


def test_a_snapshot_that_was_not_recorded_is_received_again(hosts):
    a, b, c = hosts
    with a.to(b, 1) as connection:
        connection.snapshot()
    (a.data / "file").write_text("second")
    with a.to(c, 1) as connection:
        connection.snapshot()
    (name,) = {each.name for each in snapshots(a)} - {each.name for each in snapshots(b)}
    btrfs("subvolume", "create", snapshots(b)[0].with_name(name))
    with a.to(b, 1) as connection:
        assert not connection.finish().repairs
    assert b.exported() == a.files()


def test_a_replica_with_a_checksum_error_is_repaired(hosts):
    a, b, _ = hosts
    with a.to(b, 1) as connection:
        connection.verify()
    flip_a_byte(b, (a.data / "file").read_bytes())
    a.prepare(2)
    with a.to(b, 2) as connection:
        report = connection.verify()
    assert "db/file cannot be read" in report.repaired
    assert report.verified
    assert b.exported() == a.files()


def test_a_checksum_error_of_the_original_is_a_fault_and_spares_the_replica(hosts):
    a, b, _ = hosts
    good = a.files()
    with a.to(b, 1) as connection:
        connection.verify()
    flip_a_byte(a, (a.data / "file").read_bytes())
    a.prepare(2)
    with a.to(b, 2) as connection:
        assert "db/file cannot be read" in connection.verify().fault
    assert "checksum" in tend(a).fault
    assert b.exported() == good


def test_a_nested_subvolume_is_a_fault_and_prevents_a_move(hosts):
    a, b, _ = hosts
    btrfs("subvolume", "create", a.data / "inner")
    assert f"{a.data}/inner is a nested subvolume" in tend(a).fault
    with a.to(b, 1) as connection:
        report = connection.verify()
        assert (report.why_not, report.repairs) == ("", 0)
        assert "nested subvolume" in connection.finish().why_not


def test_an_owner_with_another_id_has_a_fix():
    assert why_unequal((("user", "root", 0), ("group", "root", 0))) == ""
    assert "usermod --uid 7 root" in why_unequal((("user", "root", 7),))
    assert "groupadd --gid 7 no-such" in why_unequal((("group", "no-such", 7),))


def test_retention_keeps_hours_and_the_end_of_each_day():
    hours = range(10 * 24 + 6)
    taken = [Snapshot("0", str(hour), hour * HOUR_S, "", is_retained=True) for hour in hours]
    kept = Catalog("", snapshots=taken).retained((3, 2))
    assert sorted(map(int, kept)) == [215, 239, 242, 243, 244, 245]


def test_deployments_displace_no_manual_snapshot_and_both_expire():
    occasions = ["manual", *["deployment"] * 12]
    taken = [
        Snapshot("0", str(at), at, "", occasions={each: at}) for at, each in enumerate(occasions)
    ]
    catalog = Catalog("", snapshots=taken)
    assert sorted(map(int, catalog.occasional((24, 0)))) == [0, *range(3, 13)]
    assert catalog.occasional(None) == {"0"}
    taken.append(Snapshot("0", "head", 8 * DAY_S, ""))
    assert catalog.occasional((24, 0)) == set()
    assert len(catalog.occasional((24, 30))) == 11


def test_a_new_replica_gets_the_retained_snapshots(hosts):
    a, b, _ = hosts
    a.rules = replace(a.rules, keep=(2, 0))
    for hour in range(5):
        (a.data / "hour").write_text(str(hour))
        tend(a, new_hour=True)
    with a.to(b, 1) as connection:
        connection.snapshot()
    assert sorted((each / "data/hour").read_text() for each in snapshots(b)) == ["2", "3", "4"]


def test_a_full_image_prunes_what_it_can_spare_warns_and_grows(hosts):
    a, b, _ = hosts
    a.rules = replace(a.rules, keep=(24, 0))
    with a.to(b, 1) as connection:
        connection.snapshot()
    (parent,) = snapshots(a)
    (a.data / "file").write_text("being read")
    with a.stored() as engine, engine.reading(VolumeVersion(), None) as (exported, _):
        for _ in range(2):
            (a.data / "large").write_bytes(bytes(20 * MIB))
            tend(a, new_hour=True)
        (a.data / "fill").write_bytes(bytes(shutil.disk_usage(a.data).free - 12 * MIB))
        btrfs("filesystem", "sync", a.data)
        report = tend(a)
        assert (exported[0] / "file").read_text() == "being read"
    assert report.pruned.what.startswith("1 up to")
    assert "% full" in report.warning
    assert "% full" in a.look().warning
    assert parent.exists()
    assert shutil.disk_usage(a.data).free > 25 * MIB
    a.rules = replace(a.rules, size_bytes=2 * IMAGE_BYTES)
    assert tend(a).warning == ""
    assert shutil.disk_usage(a.data).total == 2 * IMAGE_BYTES


def test_the_image_is_allocated_again_after_fstrim(hosts):
    a = hosts[0]
    image = a.folder / ".db.muster/btrfs.img"
    subprocess.run(["fstrim", a.data], check=True)
    assert image.stat().st_blocks * 512 < IMAGE_BYTES
    tend(a)
    assert image.stat().st_blocks * 512 >= IMAGE_BYTES


def allocate(path, size_bytes):
    with path.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes)


@pytest.mark.parametrize("keep", [None, (24, 0)])
def test_deleting_a_file_frees_its_space_without_a_replica(hosts, keep):
    a = hosts[0]
    a.rules = replace(a.rules, keep=keep)
    allocate(a.data / "large", 230 * MIB)
    with a.stored() as engine, engine.reading(VolumeVersion(), None):
        (a.data / "large").unlink()
    assert tend(a).warning == ""


def leave_gaps_in_all_chunks(host):
    for number in range(241):
        allocate(host.data / f"large{number}", MIB)
    for path in host.data.glob("large*[1-8]"):
        path.unlink()
    btrfs("filesystem", "sync", host.data)


def write_metadata(host):
    for number in range(2000):
        (host.data / f"link{number}").symlink_to("x" * 3000)


def test_metadata_get_the_space_that_deleted_files_have_left(hosts):
    a = hosts[0]
    leave_gaps_in_all_chunks(a)
    with a.stored() as engine, contextlib.closing(Upkeep(engine.store, a.begin())) as upkeep:

        def has_space():
            upkeep.tend_live(None)
            return allocation(a.data).unallocated_bytes > 16 * MIB

        wait_for(has_space, 60, "no chunk is released")
    write_metadata(a)


def test_an_image_without_space_for_metadata_has_a_warning(hosts):
    a = hosts[0]
    leave_gaps_in_all_chunks(a)
    with pytest.raises(OSError, match="No space"):
        write_metadata(a)
    assert "--data-size" in tend(a).warning


def test_a_hole_that_is_larger_than_the_image_does_not_end_replication(hosts):
    a, b, _ = hosts
    with a.to(b, 1) as connection, (a.data / "sparse").open("wb", buffering=0) as file:
        os.pwrite(file.fileno(), b"end", IMAGE_BYTES + MIB)
        connection.snapshot()
        file.truncate(0)
        file.truncate(IMAGE_BYTES + 2 * MIB)
        assert connection.finish().why_not == ""
    assert b.prepare(2).size_bytes < 20 * MIB


def test_increments_go_on_after_the_clock_was_set_back(hosts, sent):
    a, b, c = hosts
    with a.to(c, 1) as connection:
        connection.snapshot()
    with a.stored() as engine, engine.store.edited() as catalog:
        next_year = time.time() + 365 * 24 * HOUR_S
        catalog.pins = {host: replace(pin, wall=next_year) for host, pin in catalog.pins.items()}
    with a.to(b, 1) as connection:
        (a.data / "file").write_bytes(os.urandom(MIB))
        connection.verify()
        sent.clear()
        (a.data / "new").touch()
        a.exported()
        tend(a)
        connection.snapshot()
    assert sum(sent) < MIB / 10


def test_an_idle_volume_does_not_rewrite_the_catalog_of_its_host(hosts):
    a, b, _ = hosts
    catalog = a.folder / ".db.muster/btrfs.json"
    with a.to(b, 1) as connection:
        connection.verify()
        versions = set()
        for _ in range(4):
            connection.snapshot()
            versions.add(catalog.read_bytes())
    assert len(versions) <= 2  # the pin is renewed once a minute


def test_an_image_that_has_become_read_only_has_a_fix(hosts):
    a = hosts[0]
    subprocess.run(["mount", "-o", "remount,ro", a.data], check=True)
    assert "read-only" in tend(a).warning


def test_a_volume_moves_away_from_a_host_whose_disk_is_full(hosts, request):
    _, b, c = hosts
    c.folder.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=520M", "disk", c.folder], check=True)
    request.addfinalizer(lambda: subprocess.run(["umount", "--lazy", c.folder], check=True))
    c.prepare(1)
    with c.to(b, 1) as connection:
        connection.verify()
        allocate(c.folder / "log", shutil.disk_usage(c.folder).free)
        for number in range(3):
            (c.data / "counter").write_text(str(number))
            assert connection.snapshot().why_not == ""
            tend(c)
        assert connection.finish().why_not == ""
    assert b.exported() == c.files()
