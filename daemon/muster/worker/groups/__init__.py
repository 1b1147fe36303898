"""Runs the members of a group together."""
