"""Runs the commands of `muster exec` in the instances of this host."""
