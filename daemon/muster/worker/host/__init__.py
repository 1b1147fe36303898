"""Processes, control groups, GPUs and addresses of this host."""
