"""The two levels of checks: `make check-change` and `make check-release`."""
