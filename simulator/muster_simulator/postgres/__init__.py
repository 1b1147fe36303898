"""Simulates the supervisors of a database against a small model of Patroni. See `swarm`."""
