"""Helpers for the tests in `tests/packaging`."""
