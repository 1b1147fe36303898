"""The decisions of the supervisor of one PostgreSQL server. Begin with `machine`."""
