"""The ingress on every host: see `__main__`."""
