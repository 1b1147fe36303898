"""The process that runs one Patroni on a host."""
