"""Archives as `docker save` writes them, and a `docker` that has only one."""

from __future__ import annotations

import gzip
import hashlib
import io
import json
import os
import tarfile
from collections.abc import Sequence
from pathlib import Path

DOCKER = """\
#!/bin/sh
here=${0%/*}
[ "$*" != "build --help" ] || { echo "$BUILD_HELP"; exit; }
case $1 in
    build) echo "$@" >>"$here/builds"; [ ! -e "$here/fails" ] || { echo "no such base"; exit 1; } ;;
    image) echo sha256:1 ;;
    save) [ "$2" = sha256:1 ] || { echo "invalid repository name" >&2; exit 1; }
          exec cat "$here/image.tar" ;;
esac
"""


def saved_image(layers: Sequence[bytes], *, is_compressed: bool = False, **fields: object) -> bytes:
    """A repeated layer is a link. `fields` override those of the configuration."""
    digests = [f"sha256:{hashlib.sha256(layer).hexdigest()}" for layer in layers]
    rootfs = {"type": "layers", "diff_ids": digests}
    configuration = {"architecture": "amd64", "os": "linux", "rootfs": rootfs, **fields}
    paths = [f"{at}/layer.tar" for at in range(len(layers))]
    files = {
        "config.json": json.dumps(configuration).encode(),
        "manifest.json": json.dumps([{"Config": "config.json", "Layers": paths}]).encode(),
    }
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        for path, layer in zip(paths, layers, strict=True):
            if (first := paths[layers.index(layer)]) == path:
                files[path] = gzip.compress(layer) if is_compressed else layer
            else:
                link = tarfile.TarInfo(path)
                link.type = tarfile.SYMTYPE
                link.linkname = f"../{first}"
                tar.addfile(link)
        for path, content in files.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def fake_docker(directory: Path, archive: bytes) -> dict[str, str]:
    """Returns the variables that choose it. It logs to `builds`, and fails if `fails` exists. As
    with the containerd store, it saves no image by a bare id."""
    directory.mkdir(exist_ok=True)
    (directory / "docker").write_text(DOCKER)
    (directory / "docker").chmod(0o755)
    (directory / "image.tar").write_bytes(archive)
    path = f"{directory}:{os.environ['PATH']}"
    return {"PATH": path, "MUSTER_ENGINE": "docker", "TMPDIR": str(directory)}
