"""Transient blobs on real nodes: their content, their lifetime and their rights."""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from integration.conftest import fresh_network
from muster import Client, Forbidden
from muster.base.config.paths import tokens_socket
from muster.client._blob_channel import PIECE_BYTES, BlobMissing
from muster.client._blobs import MAPPED_BYTES_MIN
from muster.node.commands.local_cluster import LocalCluster, wait_for
from testkit.api_shop import new_token
from testkit.blobs import server_of, transient_bytes
from testkit.daemons import IN_TIME_S, muster
from testkit.file_systems import public_directory

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("blobs")]

DATA = random.Random(1).randbytes(MAPPED_BYTES_MIN + 1)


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
        assert not any(map(server_of, cluster.nodes))
        yield cluster.nodes


def wait_until_empty(nodes):
    wait_for(lambda: not transient_bytes(*nodes), IN_TIME_S, "a blob is left")


def test_each_reader_gets_the_content_and_changes_only_its_own(nodes):
    remote = Client(nodes[0].api_url, token=new_token(nodes[0], "reader", "use", "shop"))
    clients = [remote._blobs, *(node.client()._blobs for node in nodes)]

    def check(size):
        hold = clients[size % 4].put("shop", [DATA[: size // 3], b"", DATA[size // 3 : size]])
        for reader in clients * 2:
            content = reader.get(hold.ref)
            assert content.tobytes() == DATA[:size]
            content[0] ^= 1

    sizes = [edge + step for edge in (3, PIECE_BYTES, MAPPED_BYTES_MIN) for step in range(-2, 2)]
    with ThreadPoolExecutor(len(sizes)) as pool:
        list(pool.map(check, sizes))
    wait_until_empty(nodes)


def test_a_host_keeps_one_copy_while_anybody_holds_it(nodes):
    source, other = (node.client()._blobs for node in nodes[:2])
    original = source.put("shop", [DATA])
    with ThreadPoolExecutor(12) as pool:
        holds = list(pool.map(other.hold, [original.ref] * 12))
    assert transient_bytes(nodes[1]) == len(DATA)
    for hold in (original, *holds[1:]):
        hold.release()
    wait_until_empty(nodes[:1])
    assert other.get(original.ref).tobytes() == DATA
    holds[0].release()
    wait_until_empty(nodes)
    with pytest.raises(BlobMissing, match="n1 does not have"):
        other.get(original.ref)


def test_an_id_gives_no_right_and_a_revoked_token_loses_its_blobs(nodes):
    secret = nodes[1].client()._blobs.put("bank", [b"secret"])
    blobs = Client(nodes[0].api_url, token=new_token(nodes[0], "web", "use", "shop"))._blobs
    with pytest.raises(Forbidden):
        blobs.get(secret.ref)
    with pytest.raises(BlobMissing):
        blobs.get(replace(secret.ref, owner="shop"))
    with pytest.raises(Forbidden):
        blobs.put("bank", [b"x"])
    own = blobs.put("shop", [b"tea"])
    muster(nodes[0], "token", "revoke", "web")
    wait_until_empty(nodes[:1])
    with pytest.raises((Forbidden, BlobMissing)):
        blobs.get(own.ref)
    secret.release()


def test_a_file_is_reused_only_when_no_reader_maps_it(nodes):
    """Some readers lose their connection, and with it their hold, but keep their mapping."""
    rng = random.Random(0)
    source, other = (node.client()._blobs for node in nodes[:2])
    kept = []
    for _ in range(60):
        data = rng.randbytes(rng.randrange(PIECE_BYTES, 3 * PIECE_BYTES))
        hold = source.put("shop", [data])
        content = other.get(hold.ref, map_small=True)
        assert (content.tobytes(), content.obj.size()) == (data, len(data))
        if rng.random() < 0.2:
            kept.append((content, data))
            other._connections[0].channel.close()
    assert all(content.tobytes() == data for content, data in kept)


ROUND_TRIP = """
import muster, os
blobs, data = muster.Client()._blobs, os.urandom(20_000_000)
hold = blobs.put("shop", [data])
print(blobs.get(hold.ref).tobytes() == data)
"""


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("podman"), reason="needs root and Podman")
def test_a_container_needs_only_the_socket_for_tokens(nodes, tmp_path):
    trees = ("/usr", "/lib", "/lib64", sys.base_prefix, sys.prefix, str(Path(__file__).parents[2]))
    (tmp_path / "root").mkdir()
    command = [
        *("podman", "--runtime=runc", "run", "--rm", "--network=none", "--cap-drop=all"),
        *("--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024"),
        *(f"--volume={tree}:{tree}:ro" for tree in dict.fromkeys(trees) if os.path.exists(tree)),
        f"--volume={tokens_socket(str(nodes[0].socket))}:/sock",
        "--env=MUSTER_SOCKET=/sock",
        f"--env=MUSTER_TOKEN={new_token(nodes[0], 'container', 'use', 'shop')}",
        *("--rootfs", tmp_path / "root", sys.executable, "-c", ROUND_TRIP),
    ]
    assert subprocess.check_output(command) == b"True\n"


HALF_A_PUT = """
import os, sys, muster
from muster.client._blobs import open_channel
from muster_protocol.blobs.messages import Put, Ready
blobs = muster.Client(sys.argv[1])._blobs
hold = blobs.put("shop", [bytes(1000)])
if not os.fork():
    sys.stdin.read()
    os._exit(0)
channel = open_channel(blobs.target)
channel.send(Put("shop", 5000))
channel.expect(Ready)
input()
"""


def test_a_killed_client_leaves_no_file_although_its_child_lives(nodes):
    command = [sys.executable, "-c", HALF_A_PUT, str(nodes[2].socket)]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as client:
        wait_for(lambda: transient_bytes(nodes[2]) == 6000, IN_TIME_S, "nothing is reserved")
        client.kill()
        wait_until_empty(nodes[2:])


KEEPS_ALL = """
import resource, sys, muster
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
blobs = muster.Client(sys.argv[1])._blobs
hold = blobs.put("shop", [b"tea"])
print(b"".join([blobs.get(hold.ref, map_small=True) for _ in range(200)]).count(b"tea"))
"""


def test_a_client_keeps_more_values_than_it_may_open_files(nodes):
    assert subprocess.check_output([sys.executable, "-c", KEEPS_ALL, nodes[2].socket]) == b"200\n"


def test_a_killed_server_is_replaced(nodes):
    source, other = (node.client()._blobs for node in nodes[:2])
    lost = source.put("shop", [b"tea"])
    assert other.get(lost.ref) == b"tea"
    server_of(nodes[0]).kill()
    wait_for(lambda: "blobs.failed" in muster(nodes[0], "events"), IN_TIME_S, "not noticed")
    with pytest.raises(BlobMissing):
        other.get(lost.ref)
    new = source.put("shop", [b"rum"])
    assert other.get(new.ref) == b"rum"
