"""The hosts and the compose project of `test_project.py`."""
