"""Durable blobs: the hashed, synced and replicated files that versions of programs name."""
