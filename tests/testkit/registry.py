"""A container registry from which Podman can pull, with images of busybox.

    with serving("127.0.0.1") as registry:
        digest = registry.push("shop:latest", release="2")

The containers of an image have its release in the variable RELEASE. The registry computes the
digests by itself, so tests can compare muster's with them.
"""

from __future__ import annotations

import contextlib
import functools
import gzip
import hashlib
import io
import json
import os
import shutil
import tarfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

OCI = "application/vnd.oci.image"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine]

UNDATED = 0
"""This release has no time of creation, like the images of some reproducible builds."""


def digest_of(content):
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


@functools.cache
def busybox_layer():
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as tar:
        tar.add(os.path.realpath(shutil.which("busybox")), "bin/busybox")
        for name in ("sh", "cat", "sleep", "test"):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type = tarfile.SYMTYPE
            link.linkname = "busybox"
            tar.addfile(link)
    return packed.getvalue()


class Registry(ThreadingHTTPServer):
    def __init__(self, host):
        super().__init__((host, 0), Handler)
        self.name = f"{host}:{self.server_port}"
        self.is_down = False
        self.contents = {}
        """The media type and the bytes, by digest."""
        self.tags = {}
        self.requests = []
        self.image_settings = {}
        """More fields for the `config` of the images that are pushed from now on."""

    @property
    def settings(self):
        """For Podman's registries.conf."""
        search = f'unqualified-search-registries = ["{self.name}"]\n'
        return f'{search}[[registry]]\nlocation = "{self.name}"\ninsecure = true\n'

    def push(self, tag, *, release, others=("s390x",)):
        """Move a tag to a new image, and return its digest. With `others`, which are architectures,
        that is the digest of an index."""
        manifests = [self._manifest(release, each) for each in (*others, ARCHITECTURE)]
        top = self._document("index", manifests=manifests) if others else manifests[0]
        self.tags[tag] = top["digest"]
        return top["digest"]

    def _manifest(self, release, architecture):
        layer = busybox_layer()
        platform = {"architecture": architecture, "os": "linux"}
        config = {
            **platform,
            "created": f"{2000 + int(release)}-01-01T00:00:00Z",
            "config": {"Env": [f"RELEASE={release}", "PATH=/bin"], **self.image_settings},
            "rootfs": {"type": "layers", "diff_ids": [digest_of(layer)]},
        }
        if release == UNDATED:
            del config["created"]
        manifest = self._document(
            "manifest",
            config=self._add(f"{OCI}.config.v1+json", json.dumps(config).encode()),
            layers=[self._add(f"{OCI}.layer.v1.tar+gzip", gzip.compress(layer, 1, mtime=0))],
        )
        return {**manifest, "platform": platform}

    def _document(self, kind, **fields):
        media_type = f"{OCI}.{kind}.v1+json"
        document = {"schemaVersion": 2, "mediaType": media_type, **fields}
        return self._add(media_type, json.dumps(document).encode())

    def _add(self, media_type, content):
        self.contents[digest_of(content)] = media_type, content
        return {"mediaType": media_type, "digest": digest_of(content), "size": len(content)}


class Handler(BaseHTTPRequestHandler):
    def handle(self):
        if self.rfile.peek(1)[:1] == b"\x16":  # Podman tries TLS first
            self.wfile.write(b"HTTP/1.0 400 Bad Request\r\n\r\n")
        else:
            super().handle()

    def do_GET(self):
        self.server.requests.append(self.path)
        repository, _, reference = self.path.removeprefix("/v2/").rpartition("/")
        tag = f"{repository.removesuffix('/manifests')}:{reference}"
        found = self.server.contents.get(self.server.tags.get(tag, reference))
        status = 200 if found or self.path == "/v2/" else 404
        unknown = b'{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}'
        media_type, content = found or ("application/json", unknown)
        self.send_response(503 if self.server.is_down else status)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    def log_message(self, *_):
        """Requests are not logged."""


@contextlib.contextmanager
def serving(host):
    with Registry(host) as registry:
        thread = threading.Thread(target=registry.serve_forever)
        thread.start()
        try:
            yield registry
        finally:
            registry.shutdown()
            thread.join()
