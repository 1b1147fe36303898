"""Fetches the artifacts and the large code of programs, and unpacks them for their users."""
