"""The verbs of `muster postgres`."""
