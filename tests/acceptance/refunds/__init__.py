"""The agent and the outside services of `test_refunds.py`."""
