"""Durable blobs on real nodes: copies, rights, collection, and accidents."""

from __future__ import annotations

import contextlib
import os
import random
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from hostkit.disks import Disk
from integration.conftest import fresh_network
from muster import Client, Forbidden, UsageError
from muster.client._blob_channel import PIECE_BYTES, BlobMissing, NoSpace
from muster.client._blobs import open_channel
from muster.client._durable import DurableBlobs, content_of
from muster.node.commands.local_cluster import LocalCluster, wait_for
from muster_protocol.blobs.durable.messages import Download, Upload
from muster_protocol.blobs.messages import Ready
from muster_protocol.limits import BLOB_RESERVE_BYTES
from testkit.api_shop import new_token
from testkit.blobs import server_of, transient_bytes
from testkit.daemons import muster
from testkit.file_systems import public_directory

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("durable-blobs")]

DATA = random.Random(1).randbytes(20 * 2**20)
SHA256 = content_of([DATA]).sha256
TIMEOUT_S = 90.0


@pytest.fixture(scope="module")
def nodes():
    with (
        public_directory() as directory,
        LocalCluster(Path(directory), 3, has_api=True, network=fresh_network()) as cluster,
    ):
        cluster.start()
        cluster.wait_for_leader()
        cluster.nodes[0].start_api()
        cluster.nodes[0].wait_for_api()
        assert "there are no blobs" in muster(cluster.nodes[0], "blobs", "--verify")
        assert not any(map(server_of, cluster.nodes))
        yield cluster.nodes


@contextlib.contextmanager
def blobs_at(node):
    with node.client(30.0) as client, DurableBlobs(client) as blobs:
        yield blobs


def upload(blobs, owner, data=DATA):
    return blobs.upload(owner, content_of([data]), lambda: [data[:5], data[5:]])


def download(blobs, owner, sha256=SHA256):
    return blobs.download(owner, sha256, lambda reader: reader.read())


def files_of(owner, *nodes):
    return [path for node in nodes for path in node.directory.glob(f"state/blobs/*.{owner}")]


def flip_byte(path):
    with path.open("r+b") as file:
        os.pwrite(file.fileno(), bytes([DATA[1000] ^ 1]), 1000)


def test_concurrent_uploads_have_two_copies_and_every_host_reads_them(nodes):
    token = new_token(nodes[0], "sizes", "deploy", "sizes")

    def check(size):
        sha256 = content_of([DATA[:size]]).sha256
        with Client(nodes[0].api_url, token=token) as client, DurableBlobs(client) as remote:
            upload(remote, "sizes", DATA[:size])
            assert download(remote, "sizes", sha256) == DATA[:size]
            for node in nodes:
                with blobs_at(node) as blobs:
                    assert download(blobs, "sizes", sha256) == DATA[:size]
            assert len(files_of(f"{size}.sizes", *nodes)) == 2

    with ThreadPoolExecutor(5) as pool:
        list(pool.map(check, [0, 1, PIECE_BYTES + 1, len(DATA), len(DATA)]))


def test_content_is_shared_only_within_its_owner_and_an_id_gives_no_rights(nodes):
    token = new_token(nodes[0], "other", "deploy", "other")
    with (
        blobs_at(nodes[0]) as blobs,
        Client(nodes[0].api_url, token=token) as client,
        DurableBlobs(client) as other,
    ):
        assert upload(blobs, "shop")
        assert not upload(blobs, "shop")
        for forbidden in (
            lambda: download(other, "shop"),
            lambda: upload(other, "shop"),
            other.pin,
        ):
            with pytest.raises(Forbidden):
                forbidden()
        found = blobs._client.call("blobs.locate", name="shop", sha256=SHA256)
        refused = {
            Upload(found.file): Forbidden,
            Download(found.file, found.nodes[0]): Forbidden,
            Download(replace(found.file, owner="other"), found.nodes[0]): BlobMissing,
        }
        with contextlib.closing(open_channel(client._target)) as channel:
            for request, error in refused.items():
                channel.send(request)
                with pytest.raises(error):
                    channel.expect(Ready)
        assert upload(other, "other")
        assert [row.program for row in client.admin.blobs().blobs] == ["other"]


@pytest.mark.parametrize("sent", [b"ab", b"abd", b"abcd"])
def test_files_that_change_during_the_upload_are_refused(nodes, sent):
    with blobs_at(nodes[0]) as blobs, pytest.raises(UsageError, match="have changed"):
        blobs.upload("changed", content_of([b"abc"]), lambda: [sent])
    assert not files_of("changed", *nodes)


KILLED_CLIENT = """
import os, sys, muster
from muster.client._durable import DurableBlobs, content_of
def half():
    yield bytes(2**20)
    os.kill(os.getpid(), 9)
with DurableBlobs(muster.Client(sys.argv[1])) as blobs:
    blobs.upload("killed", content_of([b"whole"]), lambda: [b"whole"])
    blobs.upload("killed", content_of([bytes(2**21)]), half)
"""


def test_a_killed_client_leaves_no_file(nodes):
    command = [sys.executable, "-c", KILLED_CLIENT, str(nodes[1].socket)]
    assert subprocess.run(command, check=False).returncode == -9
    wait_for(lambda: not files_of("killed", *nodes), TIMEOUT_S, "a file is left")
    assert "killed" not in muster(nodes[0], "blobs")
    assert not transient_bytes(*nodes)


def test_a_flipped_byte_is_found_by_a_reader_or_a_scrub_and_repaired(nodes):
    def is_repaired(owner):
        return [path.read_bytes() == DATA for path in files_of(owner, *nodes)] == [True, True]

    with blobs_at(nodes[0]) as blobs:
        for owner in ("read", "scrubbed"):
            upload(blobs, owner)
            flip_byte(*files_of(owner, nodes[0]))
        assert download(blobs, "read") == DATA
        assert "last check on n1" in muster(nodes[1], "blobs", "scrubbed", "--verify", code=1)
        wait_for(lambda: is_repaired("read") and is_repaired("scrubbed"), TIMEOUT_S, "no repair")
        assert "2/2" in muster(nodes[1], "blobs", "scrubbed", "--verify")


def test_an_upload_heals_a_blob_whose_copies_are_all_damaged(nodes):
    with blobs_at(nodes[0]) as blobs:
        upload(blobs, "lost")
        for path in files_of("lost", *nodes):
            flip_byte(path)
        with pytest.raises(BlobMissing, match="damaged"):
            download(blobs, "lost")
        wait_for(lambda: not files_of("lost", *nodes), TIMEOUT_S, "a damaged copy counts")
        assert upload(blobs, "lost")
        assert download(blobs, "lost") == DATA


def test_a_drain_returns_when_other_hosts_have_the_copies(nodes):
    with blobs_at(nodes[0]) as blobs:
        upload(blobs, "drained")
        assert "fewer" not in muster(nodes[1], "drain", "n1")
        assert len(files_of("drained", *nodes[1:])) == 2
        muster(nodes[1], "undrain", "n1")


def test_transfers_outlast_a_host_that_is_killed_halfway(cluster):
    first, *others = cluster.nodes
    attempts = []

    def chunks():
        yield DATA[: 2**20]
        if not attempts:
            attempts.append("upload")
            first.kill_host()
            first.start()
            cluster.wait_for_leader()
        yield DATA[2**20 :]

    def consume(reader):
        begin = reader.read(10)
        attempts.append("download")
        if source.is_running:
            source.kill_host()
        return begin + reader.read()

    with blobs_at(first) as blobs:
        blobs.upload("model", content_of([DATA]), chunks)
        [bystander] = [node for node in others if not files_of("model", node)]
        with blobs_at(bystander) as reading:
            nearest = reading._client.call("blobs.locate", name="model", sha256=SHA256).nodes[0]
            name = reading._client.info(nearest).member.name
            [source] = [node for node in cluster.nodes if node.name == name]
            reading.pin()
            assert reading.download("model", SHA256, consume) == DATA
    assert attempts == ["upload", "download", "download"]


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="it mounts small file systems")
def test_an_upload_is_refused_at_once_if_too_few_disks_have_space(make_cluster):
    cluster = make_cluster()
    with contextlib.ExitStack() as stack:
        disks = []
        for node in cluster.nodes[1:]:
            disks.append(Disk(node.directory / "state", BLOB_RESERVE_BYTES + 2**27))
            stack.callback(disks[-1].close)
        stack.callback(cluster.close)
        cluster.start()
        cluster.wait_for_leader()
        blobs = stack.enter_context(blobs_at(cluster.nodes[0]))
        for disk in disks:
            disk.fill(leave_bytes=BLOB_RESERVE_BYTES + len(DATA) // 2)
        with pytest.raises(NoSpace, match=r"needs 20 MiB on 2 hosts, but n2 has [\d.]+ MiB"):
            blobs.upload("model", content_of([DATA]), lambda: pytest.fail("it was sent"))
        disks[1].free()
        with blobs_at(cluster.nodes[1]) as full:  # it passes the bytes on
            assert upload(full, "model")
        assert download(blobs, "model") == DATA
        assert [len(files_of("model", node)) for node in cluster.nodes] == [1, 0, 1]
        assert "fewer than 2 copies" in muster(cluster.nodes[0], "drain", "n1")
