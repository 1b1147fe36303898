"""Starts the children that replicate, export and import volumes."""
