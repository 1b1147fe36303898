"""Replay a flight record through the state machines: see `docs/internals/decisions/008`."""
