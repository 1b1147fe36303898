"""Answers the requests of `muster postgres`, and those of its servers."""
