"""Backups of a whole cluster: the store, the shared data and all volumes."""
