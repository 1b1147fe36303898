"""`muster access`, `token`, `whoami` and `login`."""
