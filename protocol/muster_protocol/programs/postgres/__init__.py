"""PostgreSQL under Patroni: its declaration, and what the store knows about its servers."""
