"""Forwards to `_remote`, until the commands import that."""
