"""Runs existing systemd services and mounts."""
