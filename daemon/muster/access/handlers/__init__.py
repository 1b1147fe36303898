"""Answers the requests about grants and tokens."""
