"""`muster-api`: the cluster for remote clients, over TLS, in a process without privileges."""
