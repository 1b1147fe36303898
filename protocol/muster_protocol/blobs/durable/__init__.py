"""Durable blobs: their records, and the rules for copies and garbage collection."""
