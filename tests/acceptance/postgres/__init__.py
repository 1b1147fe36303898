"""The acceptance test of `muster postgres`."""
