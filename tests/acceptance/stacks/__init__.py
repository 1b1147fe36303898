"""The application and the judge of `test_stacks.py`."""
