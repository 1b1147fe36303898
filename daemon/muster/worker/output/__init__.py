"""Stores the output of programs."""
