"""The commands about blobs."""
