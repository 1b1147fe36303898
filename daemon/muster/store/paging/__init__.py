"""Keeps the agents' data of a running voter on its disk, behind a bounded cache."""
