"""Runs the blob server."""

from muster.blobs.server import main

main()
