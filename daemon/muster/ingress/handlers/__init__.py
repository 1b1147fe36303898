"""Answers the requests about routes."""
