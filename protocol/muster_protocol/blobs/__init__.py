"""Blobs: immutable files for values that are too large for a message or for the store."""
