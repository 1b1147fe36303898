"""The site that `test_ingress.py` publishes."""
