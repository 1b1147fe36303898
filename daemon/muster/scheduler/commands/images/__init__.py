"""Reads container images with the Podman or Docker of the client's machine."""
