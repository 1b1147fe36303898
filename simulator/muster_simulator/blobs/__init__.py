"""Durable blobs on whole nodes: `make sim ONLY=blobs`."""
