"""Runs containers with Podman."""
