"""Asks the kernel which files a node's blob server holds."""

from __future__ import annotations

import contextlib
from pathlib import Path

import psutil


def server_of(node):
    """Its process, or None."""
    children = psutil.Process(node.pid).children()
    return next((child for child in children if "muster.blobs" in child.cmdline()), None)


def transient_bytes(*nodes):
    """The size of the unlinked files that their servers have open."""
    sizes = {}
    for server in filter(None, map(server_of, nodes)):
        for link in Path(f"/proc/{server.pid}/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):  # it was just closed
                if "/blobs/" in str(link.readlink()) and not (status := link.stat()).st_nlink:
                    sizes[status.st_dev, status.st_ino] = status.st_size
    return sum(sizes.values())
