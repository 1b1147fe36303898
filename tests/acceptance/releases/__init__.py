"""The Django project of `test_releases.py`, and the code that deploys and judges it."""
