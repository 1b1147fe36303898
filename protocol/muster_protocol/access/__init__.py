"""Roles, grants and tokens: who may do what."""
