"""Durable agents: their saved state, their replies, and the messages that carry calls."""
