"""`muster ingress` and `muster routes`."""
