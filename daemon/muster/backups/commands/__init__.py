"""The commands about backups, with their output."""
