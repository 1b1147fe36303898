"""Reading Docker's archives, and Podman's storage."""

from __future__ import annotations

import io
import os
import random
import shutil
import subprocess
import tempfile

import pytest

from muster.scheduler.commands.images.archive import ZSTD, ImageArchive
from muster.scheduler.commands.images.engines import find_image
from muster.scheduler.commands.images.local_image import LocalImage
from muster_protocol.errors import LocalError
from testkit.image_archives import fake_docker, saved_image
from testkit.registry import busybox_layer


def test_layers_come_back_uncompressed_also_if_they_repeat():
    rng = random.Random(1)
    for _ in range(30):
        contents = [b"x" + rng.randbytes(rng.randrange(20_000)) for _ in range(3)]
        layers = rng.choices(contents, k=rng.randrange(6))
        archive = ImageArchive(io.BytesIO(saved_image(layers, is_compressed=rng.random() < 0.5)))
        found = {b"".join(archive.chunks(digest)): size for digest, size in archive.sizes.items()}
        assert found == {layer: len(layer) for layer in layers}


BAD = {
    "its layer .* is damaged": saved_image([b"content"]).replace(b"content", b"cOntent"),
    "its archive is damaged": saved_image([b"content"])[:1100],
    "not for Linux": saved_image([b"a"], os="windows"),
    "configuration is not valid": saved_image([b"a"], rootfs={"diff_ids": ["../a"]}),
    "zstd": saved_image([ZSTD]),
}


@pytest.mark.parametrize("reason", BAD)
def test_a_bad_image_gets_one_line(tmp_path, reason):
    def read():
        image = LocalImage("shop", *find_image("shop", fake_docker(tmp_path, BAD[reason])))
        return [list(image.chunks(digest)) for digest in image.sizes]

    with pytest.raises(LocalError, match=f"^cannot read the local image shop: .*{reason}"):
        read()


def test_two_engines_with_different_images_of_one_name_need_a_choice(tmp_path):
    environ = fake_docker(tmp_path, b"") | {"MUSTER_ENGINE": ""}
    (tmp_path / "podman").write_text("#!/bin/sh\necho 2")
    (tmp_path / "podman").chmod(0o755)
    with pytest.raises(LocalError, match="different images named shop: set MUSTER_ENGINE"):
        find_image("shop", environ)


@pytest.mark.integration
@pytest.mark.root
@pytest.mark.skipif(not shutil.which("podman"), reason="needs podman")
@pytest.mark.parametrize("driver", ["overlay", "vfs"])
def test_podman_exports_an_image_only_if_its_storage_cannot_be_read(tmp_path, monkeypatch, driver):
    with tempfile.TemporaryDirectory(dir="/dev/shm") as store:  # an overlay holds no other one
        settings = tmp_path / "storage.conf"
        settings.write_text(
            f'[storage]\ndriver = "{driver}"\ngraphroot = "{store}/a"\nrunroot = "{store}/b"'
            '\n[storage.options.overlay]\nskip_mount_home = "true"'
        )
        environ = os.environ | {"CONTAINERS_STORAGE_CONF": str(settings), "MUSTER_ENGINE": "podman"}
        command = ["podman", "import", "--quiet", "-", "localhost/shop"]
        subprocess.run(command, input=busybox_layer(), env=environ, check=True)
        if driver == "overlay":
            monkeypatch.setattr(ImageArchive, "__init__", None)  # an export would fail
        image = LocalImage("shop", *find_image("shop", environ))
        assert b"".join(image.chunks(*image.pushed.layers)) == busybox_layer()
