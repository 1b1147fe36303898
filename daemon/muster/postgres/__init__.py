"""`muster postgres`: runs the hosts' own Patroni and PostgreSQL, with muster as their store."""
