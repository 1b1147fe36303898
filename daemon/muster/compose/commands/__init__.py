"""The command `muster import-compose`."""
