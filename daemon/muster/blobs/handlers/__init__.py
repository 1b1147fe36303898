"""The requests about blobs."""
